"""What a node writes of its past, in runs of the agent."""

import json
from datetime import datetime

import pytest

from tests.agent.support import loader
from tests.agent.support.fake_systemd import write_program
from tests.support.http_server import SILENT

SERVES = "node1 has a majority's votes"


def past(node):
    """The lines that Apache serves, which are those that the node keeps."""
    assert node.paths.history_page.read_text() == node.paths.history.read_text()
    return [json.loads(line) for line in node.paths.history.read_text().splitlines()]


def summary(node):
    """Each line in short."""
    names = ("event", "active", "reason")
    return [tuple(line[name] for name in names if name in line) for line in past(node)]


def ago_seconds(line, name="at"):
    """How long ago that was, by the agent's clock."""
    moment = datetime.fromisoformat(line[name].replace("Z", "+00:00"))
    return loader.time.time() - moment.timestamp()


def test_a_node_notes_its_tenure_once_with_the_numbers_behind_it_and_then_writes_nothing(world):
    world.run()
    (began,) = past(world)
    assert (began["event"], began["active"], began["reason"]) == ("role", "node1", SERVES)
    assert (began["term"], began["reachable"], began["needed"]) == (
        *(world.state()["term"], ["node1", "node2", "node3"], 2),
    )
    before = world.paths.history.stat(), world.paths.history_page.stat()
    world.run()
    assert (world.paths.history.stat(), world.paths.history_page.stat()) == before


def test_a_move_that_an_operator_asked_for_says_with_which_verb_and_whose_key_signed_it(world):
    world.goes_by(world.release())
    world.run()
    world.goes_by(world.release(drained=["node1"]))
    world.leads("node2")
    world.run()
    ended, _, asked = past(world)[-3:]
    release = world.status()["release"]
    assert (release["asked"], release["signed_by"]) == ("drain node1", "operator 1")
    assert ended["reason"] == "node1 gave the role up: the operator drained it"
    assert (asked["event"], asked["asked"], asked["signed_by"]) == (
        *("release", "drain node1", "operator 1"),
    )


def test_a_tenure_that_its_keeper_ended_ends_with_its_lease_not_when_the_agent_is_back(world):
    world.run()
    world.passes(20)
    loader.demote_node(world.paths)  # as the keeper does
    world.run()
    _, fence, again = past(world)
    assert (fence["event"], fence["active"]) == ("fence", "")
    assert fence["reason"] == "node1 lost the role: its lease ended before it was renewed"
    assert 20 - world.times.lease_seconds < ago_seconds(fence) < 22
    assert (again["active"], again["term"] > fence["term"]) == ("node1", True)


def test_a_machine_that_lost_its_power_does_not_claim_to_know_when(world):
    world.run()
    for path in (world.paths.state, world.paths.probe):
        path.unlink()
    world.is_off(*world.peers, page=SILENT)
    world.run()
    assert past(world)[-1]["is_late"]


def test_a_node_notes_who_else_has_the_role_and_when_it_saw_that_one_last(node2):
    node2.run()
    node2.passes(2)
    node2.is_off("node1", page=SILENT)
    node2.run()
    lost = next(line for line in past(node2) if line.get("reason") == "node1 does not answer")
    assert lost["active"] == ""
    assert 2 < ago_seconds(lost, "seen_at") - ago_seconds(lost) < 2 + node2.period


def test_a_run_that_fails_ends_a_tenure_and_what_is_wrong_stays_in_the_log(world):
    world.run()
    world.settings(period_seconds="a secret")
    world.run()
    world.run()
    why = f"node1 gave the role up: {world.paths.loader_conf} is wrong: look at period_seconds"
    assert summary(world)[1:] == [("role", "", why)]


def test_a_clock_step_a_refused_release_and_a_check_that_fails_are_noted(world):
    world.run()
    world.change_state(wall_offset_seconds=world.state()["wall_offset_seconds"] + 300)
    world.publish(world.release() | {"cluster": "another"})
    world.paths.health.write_text("")
    write_program(world.paths.config_dir / "health.d/disk", "exit 1")
    world.run()
    world.run()
    found = {line["event"]: line for line in past(world)}
    assert found["clock"]["step_seconds"] == -300
    assert found["refused"]["refused"].startswith("generation 1: it is of the cluster another")
    assert found["check"]["unfit"] == "its health is not known yet"


def test_a_check_that_fails_all_night_makes_no_large_file_and_pushes_no_move_out(world):
    world.run()
    known = loader.parse_last_history_context(world.paths.history.read_text())._replace(
        unfit_reason=loader.parse_reason("x" * 300)
    )
    now = loader.time.time()
    lines = [loader.format_history_line("check", now, known) for _ in range(4000)]
    old = loader.format_history_line("role", now - 91 * 86_400, known)
    world.paths.history.write_text(old + world.paths.history.read_text() + "".join(lines))
    world.run()
    assert world.paths.history.stat().st_size < 600_000
    assert summary(world)[0] == ("role", "node1", SERVES)


@pytest.mark.parametrize("content", [b"\xff\n", b"[]\n", b'{"at": 1}\n', b"half a li"])
def test_a_history_that_is_not_ours_stops_no_run(world, content):
    world.paths.history.parent.mkdir(parents=True, exist_ok=True)
    world.paths.history.write_bytes(content)
    assert (world.run().code, world.active) == (0, True)


def test_a_tenure_that_ends_in_the_look_in_which_it_began_is_noted_too(world):
    world.run()
    state = loader.load_state(world.paths, world.times)
    known = loader.parse_last_history_context(world.paths.history.read_text())
    history, now = loader.HistoryRecorder(world.paths, state), loader.time.time()
    history.probe_changes = [
        loader.ProbeRemoval(now, loader.parse_reason("node2 comes first")),
        loader.ProbeCreation(now + 1, 99),
        loader.ProbeRemoval(now + 2, loader.parse_reason("it")),
    ]
    outcome = loader.CycleResult(
        state, world.cluster("node1"), loader.CycleView(None), loader.parse_reason("it is passive")
    )
    history.record_cycle(world.status() | {"role": "passive", "active": ""}, outcome)
    assert [(line["active"], line["term"]) for line in past(world)[1:]] == [
        *(("", known.term), ("node1", 99), ("", 99)),
    ]
