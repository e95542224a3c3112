"""Whose turn it is for updates, as `why_next` says."""

import pytest

from tests.protocol.support.clusters import AGENT
from tests.protocol.support.markers import make_marker

ORDER = ("node1", "node2", "node3")
DUE = 1_800_000_000
UPDATES = AGENT.PendingUpdate("patched", DUE, AGENT.OS_PATCH_REASON)


def turns(kinds):
    """The nodes that may get updates now, or hand over for them."""
    kinds = dict(zip(ORDER, kinds.split(", "), strict=True))
    drained = tuple(name for name, kind in kinds.items() if "drained" in kind)
    cluster = AGENT.ClusterContext(
        "", ORDER, (b"key",), AGENT.derive_timing(20, 2, 5), drained=drained
    )
    at_it = next((name for name, kind in kinds.items() if "application" in kind), "")
    state = "failed" if "failed" in kinds.get(at_it, "") else "tries"
    step = AGENT.RolloutStep(state=state, node=at_it)
    markers = {}
    may = []
    for name, kind in kinds.items():
        if kind != "away":
            fields = {"is_active": "active" in kind, "patch_level": DUE * ("done" in kind)}
            proven = not any(word in kind for word in ("installs", "has begun", "lacks settings"))
            updating = "has restarted" in kind
            markers[name] = make_marker(name, is_proven=proven, is_patching=updating, **fields)
    for name, kind in kinds.items():
        pending = UPDATES._replace(kind="restarts") if "has begun" in kind else UPDATES
        context = cluster.with_local_status(pending_update=pending, rollout_step=step)._replace(
            node_name=name
        )
        peers = {peer: fields for peer, fields in markers.items() if peer != name}
        waits = "waits" in kind and "drained" not in kind
        if waits and AGENT.find_update_due_reason(context, peers, is_active="active" in kind):
            may.append(name)
    return may


@pytest.mark.parametrize(
    ("kinds", "may"),
    [
        ("active waits, waits, waits", ["node3"]),
        ("active waits, waits, installs", []),
        ("active waits, waits, done", ["node2"]),
        ("active waits, installs, done", []),
        ("active waits, done, done", ["node1"]),
        ("waits, active done, done", ["node1"]),
        ("waits, waits, active waits", ["node2"]),
        # A node that is away may be one that its updates have broken.
        ("active waits, waits, away", []),
        ("active waits, away, waits", []),
        ("away, active waits, done", []),
        # One whose updates failed is well, and has not got them.
        ("active waits, waits, failed", []),
        # Before others begin, one shows that it is well with its updates.
        ("has restarted, active waits, done", []),
        ("active waits, waits, drained has restarted", []),
        # An operator works on one, or has switched it off. Its updates may have begun before.
        ("active waits, waits, drained waits", ["node2"]),
        ("active waits, done, drained waits", ["node1"]),
        ("active waits, waits, drained installs", []),
        # One is to restart when others have newer updates to install.
        ("active waits, has begun waits, waits", ["node2"]),
        # It does so whatever else is under way, as soon as the others are enough.
        ("active lacks settings, lacks settings, has begun waits", ["node3"]),
        ("active tries an application, done, has begun waits", ["node3"]),
        ("active waits, away, has begun waits", []),
        ("active waits, lacks settings, waits", []),
        # One is on trial with a new application. Where that has failed, updates go on.
        ("active waits, waits, tries an application", []),
        ("active waits, waits, sets an application up waits", []),
        ("active waits, waits, application failed done", ["node2"]),
        # The role has moved while a node installs.
        ("active waits, installs, waits", []),
    ],
)
def test_one_node_at_a_time_installs_updates_and_the_active_one_is_last(kinds, may):
    assert turns(kinds) == may
