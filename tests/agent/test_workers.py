"""Test what the operator is told about a unit that exits on purpose, such as a queue worker."""

import time

import pytest

from agent.service.query import add_failure_details
from agent.service.service_status import ServiceState, ServiceStatus
from agent.service.systemd import ACTIVE_ENTER, INACTIVE_ENTER, SERVICE_CHECK_UNIT, Unit
from agent.version.rollout.node_progress import VersionProgress
from agent.version.rollout.version_trial import detect_unit_failure

pytestmark = pytest.mark.wording

WORKER = "mailer@1.service"
RECIPE = '"Workers" in docs/recipes.md'


@pytest.mark.parametrize(
    ("result", "exit_code", "is_clean"),
    [
        ("start-limit-hit", "0", True),
        ("start-limit-hit", "1", False),
        ("exit-code", "1", False),
        ("timeout", "0", False),
    ],
)
def test_failover_leads_to_the_recipe_only_after_clean_exits(world, result, exit_code, is_clean):
    world.join_unit(WORKER)
    world.run()
    world.systemd.units[WORKER] = "failed"
    world.systemd.properties[WORKER] = {
        "Result": result,
        "ExecMainStatus": exit_code,
        "NRestarts": "5",
        INACTIVE_ENTER: "1500000",  # This precedes the stop.
    }
    world.set_peer_voting("node2", is_candidate=True)
    world.run()
    assert not world.is_active
    assert (RECIPE in world.read_status()["unfit"]) == is_clean


@pytest.mark.parametrize(
    ("state", "substate", "exit_code", "check_failure", "has_recipe"),
    [
        ("active", "running", "0", "", True),
        ("active", "running", "0", "status 500", False),
        ("activating", "auto-restart", "0", "", True),
        ("activating", "auto-restart", "1", "", False),
        ("activating", "start", "0", "", False),
    ],
    ids=["next batch", "failing check", "between batches", "crash", "recovery"],
)
def test_restart_is_not_called_a_crash(
    world, *, state, substate, exit_code, check_failure, has_recipe
):
    properties = {
        "ActiveState": state,
        "SubState": substate,
        "Result": "success" if exit_code == "0" else "exit-code",
        "ExecMainStatus": exit_code,
        "NRestarts": "3",
        ACTIVE_ENTER: str(time.monotonic_ns() // 1000),
    }
    check = SERVICE_CHECK_UNIT
    units = {WORKER: Unit(properties), check: Unit({"ActiveState": "activating"})}
    world.paths.check_failure.write_text(check_failure)
    status = ServiceStatus(transitioning_units=(check,), restarted_units=(WORKER,))
    message = add_failure_details(world.paths, status, units).message_suffix
    assert WORKER in message
    assert "crash" not in message
    assert (RECIPE in message) == has_recipe


@pytest.mark.parametrize("failed_units", [(), (WORKER,)], ids=["one exit", "start limit"])
def test_failed_trial_leads_to_the_recipe(failed_units):
    service = ServiceStatus(
        ServiceState.RUNNING,
        failed_units=failed_units,
        may_have_worker=bool(failed_units),
        restarted_units=(WORKER,),
        restart_count=1,
    )
    state = detect_unit_failure(VersionProgress(baseline_restarts=0), service)
    assert state.failed_unit == WORKER
    assert "crash" not in state.failure_reason
    assert RECIPE in state.failure_reason
