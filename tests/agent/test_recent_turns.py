"""Test what a node publishes about a service that fails to start, also after losing the role."""

from types import SimpleNamespace

import pytest

from agent.features.recent_turns import RecentTurns, compute_failing_seconds, record_own_turn
from agent.service.failures import read_check_failure
from agent.service.service_status import ServiceStatus
from agent.service.systemd import INACTIVE_ENTER, SERVICE_CHECK_UNIT, Unit
from agent.util.files import hash_file
from agent.util.reason import Reason
from tests.agent.support.node_warnings import read_warnings
from tests.agent.test_application_update import NEW, OLD, STEP, adopt_application

UNIT = "db.service"


@pytest.fixture
def world(world):
    """Return node1 of three, which is starting its service."""
    world.join_unit(UNIT)
    world.systemd.state_after_start = "activating"
    return world


def hand_over(world):
    """Drain the node, so that it loses the role without a failure, and let node2 take over."""
    world.adopt_release(world.make_release(drained=("node1",)))
    world.set_peer_voting("node2", is_candidate=True)
    world.run()
    world.systemd.properties.clear()
    world.set_peer_active("node2", is_serving=True)
    world.run()


def test_crashes_are_counted_and_remembered_until_the_node_serves(world):
    world.systemd.properties[UNIT] = {"NRestarts": "2", "SubState": "auto-restart"}
    world.run()
    assert world.read_status()["crashes"] == {UNIT: 3}
    assert "db.service has exited 3 times" in world.read_status()["outage"]
    assert world.read_status()["recently_active"] == ["node1"]

    hand_over(world)
    assert "exited 3 times" in read_warnings(world)["last_start_failed"]["message"]
    assert world.read_status()["recently_active"] == ["node2"]

    world.adopt_release(world.make_release())
    world.systemd.state_after_start = "active"
    world.set_peer_voting("node2")
    world.run()
    world.run()
    assert world.is_active
    assert world.read_status()["failing_seconds"] is None
    hand_over(world)
    assert "last_start_failed" not in read_warnings(world)


@pytest.mark.slow
def test_warning_about_failed_start_ends_with_new_version(world):
    (world.paths.config_dir / "setup.done").touch()
    world.paths.setup_checksums.write_text(f"{OLD}\n")
    world.systemd.properties[UNIT] = {"NRestarts": "2", "SubState": "auto-restart"}
    world.run()
    hand_over(world)
    assert "last_start_failed" in read_warnings(world)

    build = hash_file(world.paths.agent_file)[:12]
    world.peer_builds = dict.fromkeys(world.peers, (build, True))
    world.set_peer_active("node2", is_serving=True, rollout_step=STEP._replace(node="node1"))
    adopt_application(world, NEW)
    for _ in range(3):
        world.run()
    assert world.paths.setup_checksums.read_text() == f"{NEW}\n"
    assert not world.is_active
    assert "last_start_failed" not in read_warnings(world)


def test_failure_that_ends_the_turn_at_once_has_a_time(world):
    """Without it, `status` would show the errors of earlier turns too."""
    world.systemd.state_after_start = "active"
    world.run()
    world.systemd.units[UNIT] = "failed"
    world.systemd.properties[UNIT] = {INACTIVE_ENTER: "1500000"}  # This precedes the stop.
    world.set_peer_voting("node2", is_candidate=True)
    world.run()
    assert not world.is_active
    assert world.read_status()["failing_seconds"] > 0


def test_errors_of_a_start_that_has_succeeded_do_not_count_for_a_later_failure():
    turns = RecentTurns()
    outage = Reason("service_failed", "the service failed")
    cycles = [(100, "starting", outage), (110, "serving", None), (118, "serving", None)]
    for now, role, node_outage in [*cycles, (120, "serving", outage)]:
        result = SimpleNamespace(
            state=SimpleNamespace(term=1, phase_since=100, role=role, node_outage=node_outage),
            view=SimpleNamespace(
                observation=SimpleNamespace(now_seconds=now, service=ServiceStatus())
            ),
            context=SimpleNamespace(application=None),
        )
        turns = record_own_turn(turns, result)
        if node_outage:
            turns = turns._replace(unserved_since=now)
    assert compute_failing_seconds(turns, result) == 10


def test_interrupted_start_without_a_failure_leaves_no_warning(world):
    world.run()
    hand_over(world)
    assert "leaves_role" in world.read_codes()
    assert "last_start_failed" not in read_warnings(world)


@pytest.mark.parametrize("record", ["hunter2 500", "status hunter2", "status 500 hunter2", None])
def test_only_a_known_record_of_the_check_is_published(world, record):
    if record:
        world.paths.check_failure.write_text(record)
    units = {SERVICE_CHECK_UNIT: Unit({"ActiveState": "failed"})}
    assert read_check_failure(world.paths, units) == ""
