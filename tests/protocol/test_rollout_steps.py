"""Check each decision of the rollout coordinator, node1, about application version "two".

A row has the previous step, the situation and the next step, or "-" for no change.
Reasons are written as in a marker, so the rows also pin the strings that released agents compare.
test_rollout_faults.py covers the same rules in whole clusters.
"""

import re

import pytest

from tests.protocol.simulator.agents import load_agent
from tests.protocol.support.clusters import AGENT
from tests.protocol.support.markers import make_marker
from tests.protocol.support.mutations import CONTROL, ROLLOUT_STEPS
from tests.protocol.support.releases import OLD_BUILD, make_release
from tests.support.contexts import with_status

TERM = 50
SWITCHOVER = 3600
ORDER = ("node1", "node2", "node3")

LOST = "it lost the role before it had served for long enough"
DRAINED = "it was drained before it had served with it"
INTERRUPTED = AGENT.SWITCH_INTERRUPTED
AWAITS = "it waits for the unreachable node node2"

NODES = {  # The marker fields that each phrase sets.
    "has one": {"proven_version": "one"},
    "is ready": {"proven_version": "", "installed_version": "two"},
    "is at it": {"proven_version": ""},
    "has two": {"proven_version": "two", "installed_version": "two"},
    "failed with it": {
        "proven_version": "",
        "installed_version": "two",
        "application_error": "web.service failed",
    },
    "fails to set it up": {
        "proven_version": "",
        "application_error": "setup.sh failed (exit code 1)",
    },
    "has two since it was made": {"proven_version": None, "installed_version": "two"},
    "has no unit": {"enabled_units": ()},
    "is sick": {"node_outage": AGENT.parse_reason("its health check failed")},
    "could not serve": {
        "rank": AGENT.Rank(AGENT.Tier.UNFIT, 0, 1),
        "node_outage": AGENT.parse_reason("its port is taken"),
    },
    "is on trial with its agent": {"is_proven": False},
    "has an old agent": {"build": "older"},
    "has another agent": {"build": "another"},
    "has the new agent": {"build": OLD_BUILD[:12]},
    "is to get a new agent": {
        "pending_update": AGENT.PendingUpdate("build", "new", AGENT.AGENT_UPDATE_REASON)
    },
    "can switch": {"can_switch": True},
    "is switching": {"proven_version": "", "is_switching": True},
    "has passed in place": {"proven_version": "two", "is_switching": True},
    "has undone it": {"can_switch": True, "application_error": "web.service failed"},
    "has not read that": {"rollout_step": AGENT.RolloutStep()},
}
SERVICES = {
    "is stopped by hand": {"stopped_units": ("web.service",)},
    "runs here": {"running_jobs": ("backup.service",)},
}


def parse_step(text, agent):
    """Parse a text like `moves node2 again, long ago` into a step and its age in seconds."""
    state, node, more = re.fullmatch(r"(\D*?)(?: (node\d))?((?: again|,).*)?", text).groups()
    term = TERM - ("earlier" in (more or ""))
    reasons = {
        "away": "it does not answer",
        "failing": NODES["fails to set it up"]["application_error"],
        "again": LOST,
    }
    reasons["the job"] = "backup.service ends first"
    reasons["awaiting"] = AWAITS
    reasons["late"] = "setup.sh has not ended on node2"
    reason = next((reason for word, reason in reasons.items() if word in (more or "")), "")
    switchover = SWITCHOVER if "switchover" in text else 0
    version = "three" if "another version" in (more or "") else "two"
    reason = agent.decode_rollout_reason(reason)
    step = agent.RolloutStep(term, 4, version, 0, state, node, reason, 1, switchover)
    if "complete" in text:
        step = step._replace(previous_version=version)
    if "long ago" in text:
        return step, 10_000.0
    return step, 70.0 if "a minute ago" in text else 5.0


def describe_next_step(last, situation, agent=AGENT):
    """Return the coordinator's next step in the format of `ROWS`."""
    step, seconds = (AGENT.RolloutStep(), 0.0) if last == "nothing" else parse_step(last, agent)
    if last == "publishes again":
        step = AGENT.RolloutStep(TERM, 4, "two", 1, "failed", "node3", "why", 1, 0)
    own = {"proven_version": "one", "enabled_units": ("web.service",), "rollout_step": step}
    nodes = {name: {"rollout_step": step} for name in ORDER[1:]}
    release_fields = {}
    service = AGENT.ServiceStatus("running")
    drained = ()
    for name, what in (one.split(" ", 1) for one in situation.split(", ") if one):
        if what == "is away":
            del nodes[name]
        elif what == "is drained":
            drained = (*drained, name)
        elif what == "is preferred":
            release_fields["preferred"] = AGENT.PreferredNode(name, SWITCHOVER)
        elif what in SERVICES:
            service = AGENT.ServiceStatus("running", **SERVICES[what])
        elif what == "is on":
            release_fields["maintenance_until"] = 2000
        elif name == "I":
            own |= NODES[what.replace("have", "has").replace("am", "is").replace("fail ", "fails ")]
        else:
            nodes[name] |= NODES[what]
    prefer = release_fields.get("preferred")
    context = AGENT.ClusterContext(
        "node1", ORDER, (), AGENT.derive_timing(20, 2, 5), drained=drained
    )
    context = with_status(context, preferred_node=prefer and prefer.node, **own)
    view = AGENT.CycleView(
        AGENT.Observation(9.0, 1000.0, True, service=service),
        {name: make_marker(name, **what) for name, what in nodes.items()},
    )
    rank = AGENT.Rank(AGENT.Tier.NORMAL, 0, 0)
    state = AGENT.ElectionState("", 0.0, role="serving", term=TERM, rank=rank)
    wanted = AGENT.PublishedVersion("two", "")
    defaults = make_release(2, application=wanted, **release_fields)
    cycle_result = AGENT.CycleResult(state, context, view, AGENT.parse_reason("it is active"))
    after = agent.decide_rollout_step(
        agent.RolloutContext(step, seconds, defaults, wanted, cycle_result)
    )
    if after == step:
        return "-"
    assert after[:2] == ((TERM, step.number + 1) if step.term == TERM else (TERM, 1))
    # A switchover requests only one attempt.
    assert after.switchover_until == (SWITCHOVER if prefer else 0)
    return format_step(after, agent)


def format_step(step, agent):
    reason = agent.encode_rollout_reason(step.reason)
    text = f"{step.state} {step.node or ''}".strip()
    if step.is_rolled_out:
        text += ", complete"
    return text + (reason and f": {reason}")


ROWS = [
    # Choosing the canary. It should be able to keep the role, so it is not the last node.
    ("nothing", "", "sets up node2"),
    ("nothing", "node2 is away", "sets up node3"),
    ("nothing", "node2 is drained", "sets up node3"),
    ("nothing", "node2 is sick", "sets up node3"),
    ("nothing", "node2 is sick, node3 is sick", "sets up node2"),
    ("nothing", "node2 could not serve, node3 is sick", "sets up node3"),
    # The new version may be the repair, so it is installed, but the role does not move.
    ("nothing", "node2 could not serve, node3 could not serve", "sets up node2"),
    (
        "moves node2",
        "node2 is ready, node2 could not serve",
        "moves node2: node2 cannot take over, because its port is taken",
    ),
    # A retry uses the node on which the version failed.
    ("publishes again", "", "sets up node3"),
    # Reasons to wait.
    ("nothing", "node3 has an old agent", "waits: the agent must be updated on all nodes first"),
    ("nothing", "node3 has another agent", "waits: the agent must be updated on all nodes first"),
    ("nothing", "I am to get a new agent", "waits: the agent must be updated on all nodes first"),
    (
        "nothing",
        "I am to get a new agent, node2 has the new agent, node3 has the new agent",
        "sets up node2",  # The canary needs the new agent to take over.
    ),
    (
        "nothing",
        "node2 is on trial with its agent",
        "waits: an agent or operating system update on node2 is still in its trial period",
    ),
    (
        "nothing",
        "service is stopped by hand",
        "waits: a unit of the service was stopped manually on the active node",
    ),
    ("nothing", "maintenance is on", "waits: the cluster is in maintenance mode"),
    (
        "nothing",
        "node1 is preferred",
        "waits: a switchover to node1 is in effect; to end it, run `active-passive switchover off`",
    ),
    (
        "nothing",
        "node2 is drained, node3 is drained",
        "waits: no passive node can test the new version, because all are unreachable or drained",
    ),
    ("waits node3", "", "sets up node3"),
    ("waits node3", "node3 is drained", f"failed node3: {DRAINED}"),
    ("waits node3", "node3 is away", "waits node3: it does not answer"),
    ("waits node3, away a minute ago", "node3 is away", "-"),
    ("waits node3, away long ago", "node3 is away", "failed node3: it does not answer"),
    ("publishes again", "maintenance is on", "waits: the cluster is in maintenance mode"),
    ("waits", "node3 is at it", "sets up node3"),  # node3 has no other version left.
    # The version has already served, or an older agent began the rollout.
    ("nothing", "node3 has two", "proven node2"),
    ("nothing", "I have two since it was made", "proven node2"),
    ("nothing", "node3 failed with it", "failed node3: web.service failed"),
    ("waits", "I am ready", "tries node1"),
    # Setting the version up.
    ("sets up node2", "", "-"),
    ("sets up node2", "node2 is at it", "-"),
    ("sets up node2", "node2 is ready", "moves node2"),
    ("sets up node2, in an earlier term", "node2 is ready", "moves node2"),
    ("sets up node2", "node2 is ready, node2 has not read that", "-"),
    ("sets up node2", "node2 is ready, node2 is on trial with its agent", "-"),
    (
        "sets up node2",
        "node2 is ready, node2 has no unit",
        "failed node2: the new version has not enabled any systemd unit in active.target",
    ),
    (
        # For example, a unit that nothing starts.
        "sets up node2",
        "node2 failed with it",
        "sets up node2: web.service failed",
    ),
    (
        "sets up node2",
        "node2 is ready, service is stopped by hand",
        "waits node2: a unit of the service was stopped manually on the active node",
    ),
    ("sets up node2", "node2 is drained", f"failed node2: {DRAINED}"),
    (
        "sets up node2",
        "node2 fails to set it up",
        "sets up node2: setup.sh failed (exit code 1)",
    ),
    ("sets up node2, failing", "node2 fails to set it up", "-"),
    (
        "sets up node2, failing a minute ago",
        "node2 fails to set it up",
        "failed node2: setup.sh failed (exit code 1)",
    ),
    ("sets up node2, failing", "node2 is at it", "sets up node2"),
    ("sets up node2, failing", "node2 is at it, node2 has not read that", "-"),
    ("sets up node2", "node2 is away", "sets up node2: it does not answer"),
    ("sets up node2, away a minute ago", "node2 is away", "-"),
    ("sets up node2, away long ago", "node2 is away", "failed node2: it does not answer"),
    (
        "sets up node2, long ago",
        "node2 is at it",
        "failed node2: setup.sh did not finish within 60 minutes",
    ),
    ("sets up node1", "", "sets up node2"),  # node1 had to become active meanwhile.
    # The trial.
    ("moves node2", "node2 is ready", "-"),
    ("moves node1", "I am ready", "tries node1"),
    ("moves node2", "backup.service runs here", "moves node2: backup.service ends first"),
    # The ten minutes start again.
    ("moves node2, after the job, long ago", "", "moves node2"),
    ("moves node1 again", "I am ready", f"tries node1: {LOST}"),
    ("tries node1", "I am ready", "-"),
    ("tries node1", "I have two", "proven node2"),
    ("tries node1", "I failed with it", "failed node1: web.service failed"),
    (
        "tries node1, long ago",
        "I am ready",
        "failed node1: the new version did not stay healthy for a whole trial period",
    ),
    (
        "moves node2, long ago",
        "node2 is ready",
        "failed node2: the canary node did not become active in time",
    ),
    (
        "moves node2",
        "node2 is ready, service is stopped by hand",
        "waits node2: a unit of the service was stopped manually on the active node",
    ),
    # The canary has lost the role, and its own report decides.
    ("tries node2, in an earlier term", "node2 has two", "proven node3"),
    (
        "tries node2, in an earlier term",
        "node2 failed with it",
        "failed node2: web.service failed",
    ),
    ("tries node2, in an earlier term", "node2 is ready", f"moves node2: {LOST}"),
    ("tries node2, in an earlier term", "node2 is away", f"moves node2: {LOST}"),
    ("tries node1, in an earlier term", "I am ready", f"tries node1: {LOST}"),
    (
        "tries node2 again, in an earlier term",
        "node2 is ready",
        f"failed node2: {LOST}, twice",
    ),
    (
        "tries node2, in an earlier term",
        "node2 is drained",
        f"failed node2: {DRAINED}",
    ),
    # A trial in place has the conditions of any trial, and needs a peer with a good version.
    ("nothing", "I can switch", "switches node1"),
    ("waits", "I can switch, node3 is away", "switches node1"),
    ("publishes again", "I can switch", "switches node1"),
    ("nothing", "I can switch, node2 is at it, node3 is at it", "sets up node2"),
    ("nothing", "I can switch, node2 is drained, node3 is at it", "sets up node3"),
    (
        "nothing",
        "I can switch, node3 has an old agent",
        "waits: the agent must be updated on all nodes first",
    ),
    (
        "nothing",
        "I can switch, I am to get a new agent, node2 has the new agent, node3 is away",
        "sets up node2",
    ),
    (
        "nothing",
        "I can switch, I am on trial with its agent",
        "waits: an update on node1 is still in its trial period",
    ),
    (
        "nothing",
        "I can switch, maintenance is on",
        "waits: the cluster is in maintenance mode",
    ),
    (
        "nothing",
        "I can switch, service is stopped by hand",
        "waits: a unit of the service was stopped manually on the active node",
    ),
    ("switches node1", "I can switch", "-"),
    ("switches node1", "I am switching", "-"),
    ("switches node1", "I have passed in place", "proven node2"),
    ("switches node1", "I have undone it", "failed node1: web.service failed"),
    ("switches node1", "I have one", "sets up node2"),  # node1 needs the installer.
    (
        "switches node1, long ago",
        "I am switching",
        "failed node1: the deploy in place did not end in time",
    ),
    # It has only one attempt.
    ("switches node2, in an earlier term", "I can switch", f"failed node2: {INTERRUPTED}"),
    ("switches node1, in an earlier term", "I can switch", f"failed node1: {INTERRUPTED}"),
    ("switches node2, in an earlier term", "node2 is away", f"failed node2: {INTERRUPTED}"),
    ("switches node2, in an earlier term", "node2 has two", "proven node3"),
    # Another version waits for the undoing.
    ("switches node1, another version", "I am switching, node2 has two", "-"),
    ("waits", "I am switching, node2 has two", "waits: the last trial is being undone"),
    ("switches node1, another version", "I can switch", "switches node1"),
    # Updating the other nodes.
    ("proven node2", "I have two", "-"),
    ("proven node2", "I have two, node2 has two", "proven node3"),
    ("proven node2", "I have two, node2 fails to set it up", "proven node3"),
    (
        "proven node2, long ago",
        "I have two, node2 is at it",
        "proven node3: setup.sh has not ended on node2",
    ),
    (
        "proven node3, late, long ago",
        "I have two, node2 is at it, node3 is at it",
        "proven: setup.sh has not ended on node2 node3",
    ),
    ("proven node2, another version", "node3 has two", "proven node2"),  # A rollback.
    ("proven", "I have two, node2 has two", "proven node3"),  # node3 was offline.
    ("proven node3", "I failed with it, node2 has two", "failed node1: web.service failed"),
    ("proven node3", "node2 failed with it", "failed node2: web.service failed"),
    # One final step records that the rollout is complete, also if an older agent has ended it.
    ("proven node3", "I have two, node2 has two, node3 has two", "proven, complete"),
    ("proven", "I have two, node2 has two, node3 has two", "proven, complete"),
    ("proven node2", "I have two, node2 has two, node3 is drained", "proven, complete"),
    ("proven node2", "I have two, node2 has two, node3 is away", "proven, complete"),
    (
        "proven, late node2",
        "I have two, node2 is at it, node3 has two",
        "proven, complete: setup.sh has not ended on node2",
    ),
    ("proven, complete, late node2", "I have two, node2 is at it, node3 has two", "-"),
    ("proven, complete, late node2", "I have two, node2 has two, node3 has two", "-"),
    ("proven, complete", "I have two, node2 has two, node3 has two", "-"),
    ("proven, complete, in an earlier term", "I have two, node2 has two, node3 has two", "-"),
    ("proven, complete", "I have two, node2 has two", "proven node3, complete"),
    # A pause does not complete it.
    ("proven node2", "I have two, node2 has two, maintenance is on", "proven"),
    ("proven node2", "I have two, node2 has two, node3 is on trial with its agent", "proven"),
    ("proven node2", "I have two, node2 is away, node3 has two", f"proven: {AWAITS}"),
    ("proven node3", "node2 has two, node3 has two", "proven"),
    # The last installation may have cut its node off, so no other node is put at risk.
    ("sets up node2, another version", "node2 is away", f"waits: {AWAITS}"),
    ("failed node2, another version", "node2 is away", f"waits: {AWAITS}"),
    ("failed node2, another version", "node3 is away", "sets up node2"),
    ("proven node2", "I have two, node2 is away", f"proven: {AWAITS}"),
    ("proven, awaiting, another version", "node2 is away", f"waits: {AWAITS}"),
    ("proven, awaiting", "I have two, node2 is away, node2 is drained", "proven node3"),
    ("waits, awaiting, long ago", "node2 is away", "-"),
    ("waits, awaiting", "node2 is sick", "sets up node2"),
    ("waits, awaiting", "node2 is away, node2 is drained", "sets up node3"),
    # After a failure, only the operator can request another attempt.
    ("failed node2", "node2 failed with it", "-"),
    ("failed node2", "node3 is preferred", "-"),
    ("failed node2", "node2 is preferred", "sets up node2"),
    ("failed node2, in that switchover", "node2 is preferred", "-"),
]


FACT_PATTERN = re.compile(r"node\d|\w+\.\w+|`.*`|\d+")
"""Matches what a reason names: a node, a unit or file, a command, or a number."""


def strip_wording(step):
    """Return a step in the format of `ROWS` with only the facts of a reason that is free text."""
    state, _, reason = step.partition(": ")
    decoded = AGENT.decode_rollout_reason(reason)
    if type(decoded) is str:
        return state, FACT_PATTERN.findall(reason)
    return state, decoded


@pytest.mark.parametrize(("last", "situation", "expected"), ROWS)
def test_next_rollout_step_matches_table_of_test_cases(last, situation, expected):
    assert strip_wording(describe_next_step(last, situation)) == strip_wording(expected)


@pytest.mark.wording
def test_wording_of_rollout_reasons_matches_table_of_test_cases():
    assert [(last, now, describe_next_step(last, now)) for last, now, _ in ROWS] == ROWS


def test_step_with_state_of_newer_agent_is_kept():
    assert describe_next_step("migrates node2", "node2 is ready") == "-"


def test_new_version_replaces_step_with_state_of_newer_agent():
    assert describe_next_step("migrates node2, another version", "") == "sets up node2"


@pytest.mark.parametrize("rule", ROLLOUT_STEPS)
def test_rollout_test_cases_catch_each_injected_bug(rule):
    broken = load_agent(ROLLOUT_STEPS[rule])
    assert any(
        describe_next_step(last, situation, broken) != describe_next_step(last, situation)
        for last, situation, _ in ROWS
    )


def test_agent_without_injected_bug_passes_all_rollout_test_cases():
    control = load_agent(CONTROL)
    for last, situation, _ in ROWS:
        assert describe_next_step(last, situation, control) == describe_next_step(last, situation)


WIRE_REASONS = [
    ("it does not answer", AGENT.CanaryProblem.UNREACHABLE, "the canary node is unreachable"),
    (DRAINED, AGENT.CanaryProblem.DRAINED, "the canary node was drained before"),
    (LOST, AGENT.CanaryProblem.DEMOTED, "the canary node was demoted, so"),
    (f"{LOST}, twice", AGENT.CanaryProblem.DEMOTED_TWICE, "the canary node was demoted twice"),
    (
        "setup.sh has not ended on node2 node3",
        AGENT.SkippedNodes(("node2", "node3")),
        "the rollout skipped node2, node3,",
    ),
    ("backup.service ends first", AGENT.DelayingJob("backup.service"), "job backup.service"),
    (AWAITS, AGENT.AwaitedNode("node2"), "node2 is unreachable"),
    # A released agent sends this message, which is not about a job.
    ("the maintenance ends first", "the maintenance ends first", "the maintenance ends first"),
]


@pytest.mark.parametrize(("encoded", "reason"), [row[:2] for row in WIRE_REASONS])
def test_rollout_reason_keeps_wire_format(encoded, reason):
    assert AGENT.to_json(AGENT.RolloutStep(reason=reason))["why"] == encoded
    assert AGENT.from_json(AGENT.RolloutStep, {"why": encoded}).reason == reason


@pytest.mark.wording
@pytest.mark.parametrize(("reason", "message"), [row[1:] for row in WIRE_REASONS])
def test_rollout_reason_is_translated_for_display(reason, message):
    assert message in AGENT.describe_rollout_reason(reason)


def test_absent_node_and_reason_of_rollout_step_are_sent_as_empty_strings():
    fields = AGENT.to_json(AGENT.RolloutStep(node=None, reason=None))
    assert (fields["node"], fields["why"]) == ("", "")
    assert AGENT.from_json(AGENT.RolloutStep, fields) == AGENT.RolloutStep()
