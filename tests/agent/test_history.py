"""Tests for the history that a node records during its runs."""

import json
from datetime import datetime
from types import SimpleNamespace

import pytest

from agent.protocol.rollout import RolloutState, RolloutStep
from agent.protocol.state_store import load_state
from agent.reporting.history import (
    HistoryContext,
    HistoryRecorder,
    format_history_line,
    read_history_context,
)
from agent.reporting.node_status import decode_node_status
from agent.rules.effects import CycleResult
from agent.rules.observation import CycleView, Observation
from agent.runtime import keeper
from agent.runtime.executor import ProbeCreation, ProbeRemoval
from agent.util import clocks
from agent.util.clocks import format_utc_ms
from agent.util.reason import parse_reason
from tests.agent.support.fake_systemd import write_program
from tests.agent.support.notifications import run_periods
from tests.agent.support.patch_agent import agent_clock
from tests.support.http_server import SILENT
from tests.support.messages import assert_names, list_reason_codes


def read_history(node):
    """Return the history's entries, and assert that the served copy is identical."""
    assert node.paths.history_page.read_text() == node.paths.history.read_text()
    return [json.loads(line) for line in node.paths.history.read_text().splitlines()]


def summarize_history(node):
    """Return the event and the active node of each entry."""
    return [(line["event"], line.get("active")) for line in read_history(node)]


def compute_age_seconds(line, name="at"):
    """Return the age of an entry's timestamp on the agent's clock."""
    moment = datetime.fromisoformat(line[name].replace("Z", "+00:00"))
    return agent_clock().time() - moment.timestamp()


def test_promotion_is_recorded_once_with_term_and_quorum(world):
    world.run()
    (began,) = read_history(world)
    assert began["event"] == "role"
    assert began["active"] == "node1"
    assert "node1" in began["reason"]
    assert began["term"] == world.read_state()["term"]
    assert began["reachable"] == ["node1", "node2", "node3"]
    assert began["needed"] == 2
    before = world.paths.history.stat(), world.paths.history_page.stat()
    world.run()
    assert (world.paths.history.stat(), world.paths.history_page.stat()) == before


@pytest.mark.slow
def test_history_records_who_drained_a_node(world):
    world.adopt_release(world.make_release())
    world.run()
    world.adopt_release(world.make_release(drained=["node1"]))
    world.set_peer_active("node2")
    world.run()
    ended, _, asked = read_history(world)[-3:]
    release = world.read_status()["release"]
    assert release["asked"] == "drain node1"
    assert release["signed_by"] == "operator 1"
    assert list_reason_codes(ended, "reason")[-1] == "drained"
    assert asked["event"] == "release"
    assert asked["asked"] == "drain node1"
    assert asked["signed_by"] == "operator 1"


def test_history_entry_for_fencing_carries_time_of_lease_expiry(world):
    world.make_peers_unfit()
    world.run()
    world.advance_clock(20)
    keeper.demote_node(world.paths)  # The keeper does this.
    world.run()
    _, fence, again = read_history(world)
    assert fence["event"] == "fence"
    assert fence["active"] == ""
    assert list_reason_codes(fence, "reason") == ["lost_role", "lease_ended"]
    assert 20 - world.timing.lease_seconds < compute_age_seconds(fence) < 22
    assert again["active"] == "node1"
    assert again["term"] > fence["term"]


@pytest.mark.slow
def test_history_marks_entry_as_late_if_written_after_power_failure(world):
    world.run()
    for path in (world.paths.state, world.paths.probe):
        path.unlink()
    world.take_offline(*world.peers, page=SILENT)
    world.run()
    assert read_history(world)[-1]["is_late"]


@pytest.mark.slow
def test_loss_of_active_peer_is_recorded_with_last_seen_time(node2):
    node2.run()
    node2.advance_clock(2)
    node2.take_offline("node1", page=SILENT)
    node2.run()
    lost = next(
        line for line in read_history(node2) if list_reason_codes(line, "reason") == ["node_silent"]
    )
    assert lost["active"] == ""
    assert 2 < compute_age_seconds(lost, "seen_at") - compute_age_seconds(lost) < 2 + node2.period


def test_history_records_demotion_without_leaking_invalid_config_value(world):
    world.run()
    world.write_settings(period_seconds="a secret")
    world.run()
    world.run()
    assert summarize_history(world)[1:] == [("role", "")]
    assert_names(read_history(world)[1]["reason"], world.paths.loader_conf, "period_seconds")
    assert "secret" not in world.paths.history.read_text()


@pytest.mark.slow
def test_history_records_clock_steps_rejected_configs_and_health_changes(world):
    world.run()
    world.update_state(wall_offset_seconds=world.read_state()["wall_offset_seconds"] + 300)
    world.publish(world.make_release() | {"cluster": "another"})
    world.paths.health.write_text("")
    write_program(world.paths.config_dir / "health.d/disk", "exit 1")
    world.run()
    world.run()
    found = {line["event"]: line for line in read_history(world)}
    assert found["clock"]["step_seconds"] == -300
    assert "another" in found["refused"]["refused"]
    assert found["refused"]["codes"]["refused"]["code"] == "release_refused"
    assert list_reason_codes(found["check"], "unfit") == ["health_unknown"]


@pytest.mark.slow
def test_history_is_trimmed_without_losing_recent_role_changes(world):
    world.run()
    context = read_history_context(world.paths)._replace(unfit_reason=parse_reason("x" * 300))
    now = agent_clock().time()
    lines = [format_history_line("check", now, context) for _ in range(4000)]
    old = format_history_line("role", now - 91 * 86_400, context)
    world.paths.history.write_text(old + world.paths.history.read_text() + "".join(lines))
    world.run()
    assert world.paths.history.stat().st_size < 600_000
    assert summarize_history(world)[0] == ("role", "node1")


@pytest.mark.parametrize("content", [b"\xff\n", b"[]\n", b'{"at": 1}\n', b"half a li"])
def test_agent_tolerates_corrupt_history_file(world, content):
    world.paths.history.parent.mkdir(parents=True, exist_ok=True)
    world.paths.history.write_bytes(content)
    assert world.run().code == 0
    assert world.is_active


def test_history_records_every_role_change_within_one_election_round(world):
    world.run()
    state = load_state(world.paths, world.timing)
    context = read_history_context(world.paths)
    history = HistoryRecorder(world.paths, state)
    now = agent_clock().time()
    probe_changes = [
        ProbeRemoval(now, parse_reason("node2 ranks higher in the election")),
        ProbeCreation(now + 1, 99),
        ProbeRemoval(now + 2, parse_reason("it")),
    ]
    outcome = CycleResult(
        state,
        world.make_context("node1"),
        CycleView(Observation(clocks.read_raw_clock(), now, probe_exists=False)),
        parse_reason("it is passive"),
    )
    status = decode_node_status(world.read_status() | {"role": "passive", "active": ""})
    history.record_cycle(status, outcome, probe_changes)
    assert [(line["active"], line["term"]) for line in read_history(world)[1:]] == [
        ("", context.term),
        ("node1", 99),
        ("", 99),
    ]


@pytest.mark.slow
def test_long_outage_is_recorded_although_the_role_does_not_move(open_node):
    node = open_node(me="node2")
    node.set_peer_active("node1")
    run_periods(node)
    node.set_peer_active("node1", node_outage=parse_reason("shop.service was stopped"))
    began_at = agent_clock().time()
    while agent_clock().time() < began_at + 70:
        run_periods(node)
    node.set_peer_active("node1")
    run_periods(node, 6)
    lines = [json.loads(line) for line in node.paths.history_page.read_text().splitlines()]
    start, end = (line for line in lines if line["event"] in ("outage", "served"))
    assert (start["event"], end["event"]) == ("outage", "served")
    assert (start["is_late"], end["is_late"]) == (False, False)
    assert "shop.service" in start["reason"]
    assert start["at"] < format_utc_ms(began_at + 25)
    assert end["at"] > format_utc_ms(began_at + 45)


@pytest.mark.slow
def test_rebooted_node_does_not_claim_to_have_seen_the_active_peer_step_down(open_node):
    node = open_node(me="node2")
    node.set_peer_active("node1")
    run_periods(node)
    (node.paths.runtime_dir / "state.json").unlink()
    node.set_peer_voting("node1")
    run_periods(node)
    lines = [json.loads(line) for line in node.paths.history_page.read_text().splitlines()]
    (end,) = (line for line in lines if line["event"] == "role" and not line["active"])
    assert end["codes"]["reason"]["code"] == "lost_role"
    assert end["is_late"]


@pytest.mark.parametrize(("term", "count"), [(7, 1), (6, 0)], ids=["own term", "earlier term"])
def test_failed_rollout_is_recorded_once_by_the_node_that_decided_it(world, term, count):
    step = RolloutStep(term, 1, "v2", 0, RolloutState.FAILED, "node1", "it hangs")
    context = SimpleNamespace(application=SimpleNamespace(rollout_step=step))
    stepped_down = SimpleNamespace(context=context, state=SimpleNamespace(term=0))
    recorder = HistoryRecorder(world.paths, SimpleNamespace(term=7))
    lines = [
        line
        for _ in range(2)
        for line in recorder._report_failed_rollout(HistoryContext("node1"), stepped_down)
    ]
    assert [json.loads(line)["codes"]["reason"]["version"] for line in lines] == ["v2"] * count
