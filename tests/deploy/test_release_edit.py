"""Test serializing, validating and editing a release, without files, keys or a clock."""

import json
from dataclasses import MISSING

import pytest

from agent.config.release import NodeSettings, PreferredNode, Release
from agent.util.json_codec import json_fields
from deploy import CommandError
from deploy.release.edit import (
    MAX_DIRECTIVE_SECONDS,
    add_signer,
    describe_release_changes,
    deserialize_release,
    drain_node,
    drop_expired_directives,
    is_same_release,
    remove_signer,
    serialize_release,
    set_agent_and_addresses,
    set_failback,
    set_node_order,
    set_preferred_node,
    undrain_node,
    validate_and_serialize_release,
    validate_expiry_times,
    validate_next_release,
)
from deploy.release.signing import format_allowed_signers
from tests.deploy.support.releases import (
    FIRST_RELEASE,
    NODES,
    NOW,
    OTHER_KEY,
    OWN_KEY,
    with_settings,
)
from tests.support.messages import assert_names

NO_FAILBACK = {
    "": FIRST_RELEASE,
    "failback never": set_failback(FIRST_RELEASE, "never"),
    "maintenance until 2027-01-15T08:00:01Z": FIRST_RELEASE._replace(
        maintenance_until=int(NOW) + 1
    ),
}
"""Releases that disable failback, by the reason that they give."""

TWO_NODES = {name: FIRST_RELEASE.nodes[name] for name in ("node1", "node2")}
NODE9 = {"node9": {**NODES["node1"], "private_ip": "10.0.0.99", "public_ip": "198.51.100.99"}}


def with_maintenance(release, until):
    return release._replace(maintenance_until=until)


def with_agent(**changed):
    return FIRST_RELEASE._replace(files={"loader.py": FIRST_RELEASE.agent_file._replace(**changed)})


def with_signers(*keys):
    return FIRST_RELEASE._replace(allowed_signers=format_allowed_signers(keys))


# ---- Serialization


def test_default_cluster_config_is_compatible_with_version_0_4_0():
    """Version 0.4.0 rejects additional fields, and its releases must remain readable."""
    fields = {
        "allowed_signers",
        "cluster",
        "cluster_key",
        "drained",
        "files",
        "generation",
        "maintenance_until",
        "nodes",
        "prefer",
        "published",
        "settings",
    }
    settings = {
        "failback",
        "look_seconds",
        "pause_seconds",
        "peer_address",
        "period_seconds",
        "scheduled_events",
    }
    release = json.loads(
        serialize_release(FIRST_RELEASE._replace(published="2026-12-20T14:00:00Z"))
    )
    assert release.keys() == fields
    assert release["settings"].keys() == settings
    members = [*json_fields(Release).values(), *json_fields(NodeSettings).values()]
    needed = {member.key for member in members if member.default is MISSING}
    assert needed <= fields | settings


@pytest.mark.parametrize("reason", NO_FAILBACK)
def test_cluster_config_reports_why_failback_is_disabled(reason):
    assert NO_FAILBACK[reason].find_no_failback_reason(NOW) == reason
    assert FIRST_RELEASE._replace(maintenance_until=int(NOW)).find_no_failback_reason(NOW) == ""


def test_serialized_cluster_config_keeps_failover_priority_of_nodes():
    text = serialize_release(set_node_order(FIRST_RELEASE, ("node3", "node1", "node2")))
    release = json.loads(text)
    assert list(release["nodes"]) == ["node3", "node1", "node2"]
    assert sorted(release) == sorted(release, key=lambda name: text.index(f'\n "{name}"'.encode()))
    assert list(release["settings"]) == sorted(release["settings"])


def test_cluster_config_omits_subscription_id():
    assert all(entry["network_interface_id"].startswith("/subscr") for entry in NODES.values())
    assert b"/subscriptions/" not in serialize_release(FIRST_RELEASE)


TEXT = serialize_release(FIRST_RELEASE)
INVALID_DURATIONS = [b"1" + b"0" * 400, b"NaN", b"Infinity", b"-1", b"1e999", b"true", b"[]"]
MALFORMED_RELEASES = {
    "no JSON": b"{",
    "a list": b"[]",
    "nested too deeply": b"[" * 30_000,
    "missing field": TEXT.replace(b' "prefer": null,\n', b""),
    "no settings": TEXT.replace(b'"settings"', b'"setting"'),
}
for number in INVALID_DURATIONS:
    pauses = b'"pause_seconds": '
    MALFORMED_RELEASES[f"pauses of {number[:9]}"] = TEXT.replace(pauses + b"5", pauses + number)


@pytest.mark.parametrize("data", MALFORMED_RELEASES.values(), ids=MALFORMED_RELEASES)
def test_malformed_cluster_config_is_rejected(data):
    with pytest.raises(CommandError, match=" here: "):
        deserialize_release(data, "here")


# ---- Validating one release

ERRORS_WITHOUT_FACTS = {
    # These errors name no value, so only their wording tells them apart.
    "must be a positive integer": FIRST_RELEASE._replace(generation=0),
    "a node that is not in the cluster": FIRST_RELEASE._replace(drained=["node9"]),
    "contains a node twice": FIRST_RELEASE._replace(drained=["node1", "node1"]),
    "all nodes would be drained": FIRST_RELEASE._replace(drained=[*FIRST_RELEASE.nodes]),
    "a drained node cannot be the target of a switchover": FIRST_RELEASE._replace(
        drained=["node1"], preferred=PreferredNode("node1", int(NOW))
    ),
}
INVALID_RELEASES = [
    *((release, []) for release in ERRORS_WITHOUT_FACTS.values()),
    (FIRST_RELEASE._replace(cluster="../x"), ["'../x'"]),
    (FIRST_RELEASE._replace(generation="7"), ["'7'"]),
    (FIRST_RELEASE._replace(files={}), ["loader.py"]),
    (with_agent(size=0), ["loader.py", "4 MiB"]),
    (with_agent(sha256="x"), ["SHA-256", "loader.py"]),
    (
        with_settings(FIRST_RELEASE, period_seconds=7),
        [60, 2, 7],
    ),
    (
        with_settings(FIRST_RELEASE, look_seconds=3),
        ["look_seconds", "period_seconds (20)", 2, 3],
    ),
    (with_settings(FIRST_RELEASE, pause_seconds="5"), ["pause_seconds", "'5'"]),
    (with_settings(FIRST_RELEASE, peer_address="both"), ["peer_address"]),
    (with_settings(FIRST_RELEASE, scheduled_events=1), ["scheduled_events", "'1'"]),
    (
        with_settings(FIRST_RELEASE, failback="later"),
        [1, 86400],
    ),
    (
        with_settings(FIRST_RELEASE, failback=0),
        [1, 86400],
    ),
    (FIRST_RELEASE._replace(nodes=TWO_NODES), [3, 2]),
    (
        FIRST_RELEASE._replace(
            nodes={**FIRST_RELEASE.nodes, "node2": FIRST_RELEASE.nodes["node1"]}
        ),
        ["node1", "node2", "public_ip"],
    ),
    (
        FIRST_RELEASE._replace(maintenance_until=1.5),
        ["maintenance_until", "'1.5'"],
    ),
    (
        FIRST_RELEASE._replace(files={**FIRST_RELEASE.files, "more.py": FIRST_RELEASE.agent_file}),
        ["loader.py"],
    ),
    (with_signers("ssh-ed25519 * me"), ["allowed_signers"]),
    (with_signers(), ["allowed_signers"]),
    (
        FIRST_RELEASE._replace(allowed_signers=f"* {OWN_KEY}\n"),
        ["allowed_signers"],
    ),
    (FIRST_RELEASE._replace(cluster_key="a b"), ["cluster_key", "base64"]),
    (with_signers(*[f"{OWN_KEY} {'x' * 90}"] * 500), ["64 KB"]),
]


@pytest.mark.parametrize(("release", "facts"), INVALID_RELEASES)
def test_invalid_cluster_config_is_rejected_with_specific_message(release, facts):
    validate_and_serialize_release(FIRST_RELEASE)
    with pytest.raises(CommandError) as refused:
        validate_and_serialize_release(release)
    assert_names(refused.value, *facts)
    assert str(refused.value).count("\n") == 0


@pytest.mark.wording
@pytest.mark.parametrize("words", ERRORS_WITHOUT_FACTS)
def test_error_without_facts_says_which_rule_the_release_breaks(words):
    with pytest.raises(CommandError, match=words):
        validate_and_serialize_release(ERRORS_WITHOUT_FACTS[words])


# ---- Validating a change

FORBIDDEN_CHANGES = [
    (FIRST_RELEASE._replace(cluster="other"), ["lab"]),
    (
        FIRST_RELEASE._replace(nodes={**FIRST_RELEASE.nodes, **NODE9, "node8": {}}),
        [3, 5, 5],
    ),
]


@pytest.mark.parametrize(("release", "facts"), FORBIDDEN_CHANGES)
def test_changing_cluster_name_or_size_is_rejected(release, facts):
    with pytest.raises(CommandError) as refused:
        validate_next_release(FIRST_RELEASE, release)
    assert_names(refused.value, *facts)


def test_changing_node_ip_address_keeps_failover_priority():
    before = set_agent_and_addresses(
        set_node_order(FIRST_RELEASE, ("node3", "node1", "node2")), NODES, 0
    )
    nodes = {**NODES, "node1": {**NODES["node1"], "public_ip": "198.51.100.77"}}
    after = set_agent_and_addresses(before, nodes, 0)
    validate_next_release(before, after)
    assert list(after.nodes) == ["node3", "node1", "node2"]
    assert describe_release_changes(before, after) == [
        "node1: 10.0.0.4 198.51.100.4 -> 10.0.0.4 198.51.100.77"
    ]


@pytest.mark.parametrize("seconds", [0, -60, MAX_DIRECTIVE_SECONDS + 60])
def test_maintenance_or_switchover_must_end_within_next_seven_days(seconds):
    validate_expiry_times(with_maintenance(FIRST_RELEASE, int(NOW) + 60), NOW)
    for release in (
        with_maintenance(FIRST_RELEASE, int(NOW) + seconds),
        set_preferred_node(FIRST_RELEASE, "node2", int(NOW) + seconds),
    ):
        with pytest.raises(CommandError, match=" 7 "):
            validate_expiry_times(release, NOW)


# ---- Edits


def test_expired_switchover_and_maintenance_are_removed_from_cluster_config():
    expired = with_maintenance(set_preferred_node(FIRST_RELEASE, "node2", int(NOW)), int(NOW))
    assert is_same_release(
        drop_expired_directives(expired._replace(cluster_key="QUJD"), NOW), FIRST_RELEASE
    )
    lasting = with_maintenance(
        set_preferred_node(FIRST_RELEASE, "node2", int(NOW) + 1), int(NOW) + 1
    )
    assert is_same_release(drop_expired_directives(lasting, NOW), lasting)


def test_draining_a_node_cancels_switchover_to_that_node():
    before = set_preferred_node(FIRST_RELEASE, "node2", int(NOW))
    assert drain_node(before, "node2").preferred is None
    assert drain_node(before, "node3").preferred == before.preferred
    assert is_same_release(undrain_node(drain_node(FIRST_RELEASE, "node2"), "node2"), FIRST_RELEASE)


def test_switchover_is_refused_in_maintenance_or_to_drained_node():
    with pytest.raises(CommandError, match="`maintenance off`"):
        set_preferred_node(with_maintenance(FIRST_RELEASE, int(NOW)), "node2", int(NOW))
    with pytest.raises(CommandError, match="`undrain node2`"):
        set_preferred_node(drain_node(FIRST_RELEASE, "node2"), "node2", int(NOW))


@pytest.mark.parametrize("names", ["node1 node2", "node1 node2 node2", "node1 node2 node3 node9"])
def test_failover_priority_list_must_contain_each_node_once(names):
    with pytest.raises(CommandError, match=r"node1.*node2.*node3"):
        set_node_order(FIRST_RELEASE, tuple(names.split()))


def test_adding_signer_is_idempotent_and_reversible():
    both = add_signer(FIRST_RELEASE, OTHER_KEY)
    assert is_same_release(add_signer(both, "ssh-ed25519 AAAAhers with another comment"), both)
    assert is_same_release(remove_signer(both, OTHER_KEY), FIRST_RELEASE)


def test_change_description_lists_only_differences():
    after = set_failback(drain_node(add_signer(FIRST_RELEASE, OTHER_KEY), "node2"), "never")
    assert describe_release_changes(FIRST_RELEASE, after) == [
        "failback: auto -> never",
        "drained: none -> node2",
        "operators: me@home -> me@home, her@work",
    ]
    assert describe_release_changes(FIRST_RELEASE, FIRST_RELEASE) == []
