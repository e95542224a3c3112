"""Test how the agent treats the units in `files` that only a command starts."""

import pytest

from agent.service.evaluate import evaluate_service
from agent.service.kill_list import begin_kill_list
from agent.service.query import relevant_unit_names
from agent.service.records import ServiceRecord, known_units
from agent.service.service_status import ServiceState
from agent.service.systemd import (
    ACTIVE_ENTER,
    ACTIVE_TARGET,
    INACTIVE_ENTER,
    INACTIVE_EXIT,
    SHIPPED_DROP_IN,
    STATE_CHANGE,
    STOP_UNIT,
    Unit,
    sentinel_name,
)
from agent.util.paths import Paths

WEB, WORKER, QUEUE = "web.service", "worker.service", "queue.service"
SHIPPED = {"DropInPaths": f"/run/x.d/{SHIPPED_DROP_IN}", "PartOf": ACTIVE_TARGET}
UP = {"ActiveState": "active", ACTIVE_ENTER: "100", INACTIVE_EXIT: "100"}
ACTIVE = ServiceRecord(start_allowed=True)


def build_units(changes=()):
    """Return a running web server, and an idle worker that wants a package's queue."""
    properties = {
        ACTIVE_TARGET: {"Wants": WEB, "ConsistsOf": WORKER, **UP},
        STOP_UNIT: {},
        WEB: UP,
        WORKER: {"Wants": QUEUE, **SHIPPED},
        QUEUE: {"WantedBy": WORKER},
    }
    for name, own in dict(changes).items():
        properties[name] = properties.get(name, {}) | own
    defaults = {"LoadState": "loaded", "ActiveState": "inactive", "Type": "simple"}
    return {name: Unit(defaults | {"Id": name} | own) for name, own in properties.items()}


def test_idle_worker_and_its_dependency_are_managed_but_neither_started_nor_missed():
    status = evaluate_service(build_units(), ACTIVE)
    assert set(status.managed_unit_names) == {WEB, WORKER, QUEUE}
    assert status.extra_start_units == status.warnings == ()


def test_idle_worker_needs_no_second_query():
    assert relevant_unit_names(build_units(), start_allowed=True) == {WEB, WORKER, QUEUE}


def test_failed_worker_is_only_a_warning_even_if_the_server_is_part_of_it():
    units = build_units({WORKER: {"ActiveState": "failed"}, WEB: {"PartOf": WORKER}})
    status = evaluate_service(units, ACTIVE)
    assert (status.state, status.failed_units) == (ServiceState.RUNNING, ())
    assert [warning.code for warning in status.warnings] == ["unit_failed"]


@pytest.mark.parametrize("has_hold", [False, True])
def test_only_a_hold_keeps_a_stopped_worker_from_starting_in_the_next_term(has_hold):
    units = build_units({sentinel_name(WORKER): {ACTIVE_ENTER: "100", INACTIVE_ENTER: "200"}})
    status = evaluate_service(units, ServiceRecord(start_allowed=True, has_hold=has_hold))
    assert (WORKER in status.manually_stopped_units) == has_hold


def test_dependency_that_the_server_shares_with_the_worker_stays_essential():
    queue = {"RequiredBy": WEB, "ActiveState": "failed"}
    units = build_units({WEB: {"Requires": QUEUE}, QUEUE: queue})
    assert evaluate_service(units, ACTIVE).failed_units == (QUEUE,)


@pytest.mark.parametrize(
    ("target", "started"), [({}, ()), ({"WantedBy": QUEUE}, ()), (UP, (WORKER,))]
)
def test_promotion_starts_a_worker_whose_target_is_still_active(target, started):
    units = build_units({WORKER: {"WantedBy": "workers.target"}, "workers.target": target})
    assert evaluate_service(units, ServiceRecord()).extra_start_units == started


@pytest.mark.parametrize(("changed_at", "codes"), [("200", []), ("400", ["unit_failed"])])
def test_wanted_script_that_ends_before_its_sentinel_starts_has_not_failed(changed_at, codes):
    """A later change of the state shows that somebody has reset a failure."""
    times = {INACTIVE_EXIT: "100", ACTIVE_ENTER: "100", INACTIVE_ENTER: "200"}
    script = times | {STATE_CHANGE: changed_at, "ExecMainPID": "7", "WantedBy": WEB}
    late = {sentinel_name("script.service"): {ACTIVE_ENTER: "300"}}
    units = build_units({WEB: {"Wants": "script.service"}, "script.service": script} | late)
    assert [warning.code for warning in evaluate_service(units, ACTIVE).warnings] == codes


def test_instance_counts_while_it_runs_but_is_not_recorded():
    status = evaluate_service(build_units({"task@7.service": SHIPPED | UP}), ServiceRecord())
    assert any("task@7.service" in warning.message for warning in status.warnings)
    assert "task@7.service" not in status.managed_unit_names


def test_units_are_known_and_killed_before_they_have_ever_run(tmp_path):
    paths = Paths(str(tmp_path))
    for path in (paths.shipped_units, paths.kill_list):
        path.parent.mkdir(parents=True)
    paths.shipped_units.write_text(f"task@.service\n{WORKER}\n")
    assert known_units(paths) == (WORKER,)
    begin_kill_list(paths, [WEB])
    assert paths.kill_list.read_text().split() == ["task@.service", WEB, WORKER]
