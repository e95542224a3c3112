"""Tests for the election state after reboots, clock steps, kills and freezes."""

import json
import shutil
import time

import pytest

from agent.protocol.state_store import load_promise_duration, load_state
from agent.util import clocks
from agent.util.clocks import read_boot_clock
from agent.util.files import write_atomic
from tests.agent.support.patch_agent import agent_clock
from tests.agent.support.world import SOURCE


def test_rebooted_node_does_not_vote_until_its_earlier_vote_has_expired(world):
    """The previous boot's promise duration applies, regardless of the current settings."""
    world.write_settings(period_seconds=20, look_seconds=20)
    world.run()
    assert world.paths.promise_duration.read_text() == "27"
    shutil.rmtree(world.paths.runtime_dir)
    world.write_settings()
    start = clocks.read_raw_clock()
    world.run("bootup")
    end = clocks.read_raw_clock()
    world.run()
    state = world.read_state()
    assert start <= state["hold_until_seconds"] - 27 <= end
    assert state["vote"] is None
    assert "node1" not in state["grants"]
    assert world.paths.promise_duration.read_text() == "27"


@pytest.mark.parametrize("content", ["", "nan", "a word", "1e99", "-3"])
def test_longest_vote_duration_is_assumed_if_saved_value_is_corrupt(world, content):
    world.paths.promise_duration.write_text(content)
    assert load_promise_duration(world.paths) > 70


@pytest.mark.slow
def test_election_term_survives_reboot(world):
    world.run()
    (term, *candidate) = json.loads(world.paths.highest_voted_term.read_text())
    probe = world.paths.probe.stat()
    assert world.is_active
    assert world.read_status()["term"] == term
    assert candidate == ["node1", world.read_state()["epoch"]]
    assert abs(agent_clock().time() - term) < 60
    assert world.paths.highest_voted_term.stat().st_mtime_ns < probe.st_mtime_ns
    shutil.rmtree(world.paths.runtime_dir)
    world.paths.runtime_dir.mkdir()
    world.paths.boot_timestamp.write_text("0.0")
    world.paths.highest_voted_term.write_text(f'[{term + 1000}, "node3", "an epoch"]')
    world.run()
    assert world.is_active
    assert world.read_status()["term"] == (term + 1001)


@pytest.mark.slow
def test_state_from_previous_boot_is_discarded(world):
    """The node removes its probe and starts a new vote holdoff."""
    world.paths.boot_id.parent.mkdir(parents=True)
    world.paths.boot_id.write_text("this boot\n")
    world.run()
    epoch = world.read_state()["epoch"]
    assert not world.run().has_logged("Removing")
    assert world.is_active
    assert world.read_state()["epoch"] == epoch
    world.paths.boot_id.write_text("another boot\n")
    start = read_boot_clock()
    result = world.run()
    assert f"INFO - Removing {world.paths.probe}" in result.log
    state = world.read_state()
    assert start + world.timing.promise_seconds <= state["hold_until_seconds"]
    assert state["epoch"] != epoch
    assert state["vote"] is None
    assert "node1" not in state["grants"]


INVALID_STATES = {
    "half written": lambda text: text[: len(text) // 2],
    "a list": lambda _: "[]",
    "another version": lambda text: text.replace('"epoch"', '"era"', 1),
    "newer version": lambda text: text.replace("{", '{"mood": "good", ', 1),
    "other values": lambda text: text.replace('"heard": {', '"heard": {"node9": [1], '),
}


@pytest.mark.parametrize("change", INVALID_STATES.values(), ids=INVALID_STATES)
def test_node_delays_voting_if_its_state_file_is_invalid(world, change):
    world.start_as_active()
    world.paths.state.write_text(change(world.paths.state.read_text()))
    state = load_state(world.paths, world.timing)
    assert state.vote is None
    assert state.role == ""
    assert state.holdoff_ends_at == clocks.read_raw_clock() + world.timing.promise_seconds


@pytest.mark.parametrize(("ahead_seconds", "ends"), [(30, True), (0.9, False), (-300, False)])
def test_large_forward_clock_step_restarts_election(world, ahead_seconds, ends):
    """A hypervisor corrects the wall clock after it has paused a VM."""
    world.start_as_active()
    offset_seconds = world.read_state()["wall_offset_seconds"]
    world.update_state(wall_offset_seconds=offset_seconds - ahead_seconds)
    result = world.run()
    assert result.has_logged("Removing") == ends
    assert (world.read_state()["released"] > 0) == ends
    assert world.is_active
    assert world.read_state()["failures"] == 0


def stop_before_commit(world):
    """Start a run, and block it after it has staged its probe."""
    world.start_as_passive()
    run = world.start_blocked_run(write_atomic, world.paths.lease_until)
    assert world.paths.staged_probe.exists()
    assert not world.is_active
    return run


def test_node_stays_passive_if_agent_is_killed_just_before_promotion(world):
    world.make_peers_unfit()
    stopped = stop_before_commit(world)
    stopped.process.kill()
    stopped.wait()
    world.paths.agent_file.write_text(world.localize_agent(SOURCE))
    assert not world.is_active
    assert world.read_state()["role"] == ""
    result = world.run()
    assert result.code == 0
    assert world.is_active
    assert not world.paths.staged_probe.exists()


def test_agent_resuming_from_hang_cannot_enable_health_probe_after_fencing(world):
    frozen = stop_before_commit(world)
    world.advance_clock(world.timing.lease_seconds)
    for page in (world.paths.probe, world.paths.staged_probe):
        page.unlink(missing_ok=True)  # Fencing does this.
    result = world.resume_run(frozen)
    assert result.code == 0
    assert not world.is_active
    limit = time.strftime("%Y%m%d%H%M%S", time.gmtime(agent_clock().time()))
    assert world.paths.lease_until.read_text() <= limit, "Apache serves it before that second alone"
