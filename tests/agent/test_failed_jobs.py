"""Tests for how a job's run has ended, and for where its failure is reported.

tests/protocol/test_failed_jobs.py follows a failure from node to node.
"""

import pytest

from agent.features.notifications.due_messages import ALERT_DELAY_SECONDS
from agent.protocol.job_schedule import FailedRun, JobSchedule
from agent.protocol.rank import Rank, Tier
from agent.rules.job_tracking import drop_ended_failures
from agent.service.evaluate import evaluate_service
from agent.service.records import ServiceRecord
from agent.service.service_status import JobResult
from agent.service.systemd import (
    ACTIVE_ENTER,
    ACTIVE_TARGET,
    INACTIVE_ENTER,
    INACTIVE_EXIT,
    STATE_CHANGE,
    STOP_UNIT,
    Unit,
    sentinel_name,
)
from tests.agent.support.fake_systemd import write_program
from tests.agent.support.metrics import read_metrics
from tests.agent.support.node_warnings import read_warnings
from tests.agent.support.notifications import configure_webhook, list_messages, run_periods
from tests.support.job_journal import format_journal
from tests.support.messages import assert_names

TIMER = "backup.timer"
JOB = "backup.service"
STEP = "dump.service"
TERM = 7
FAILED = {"ActiveState": "failed"}
RUNNING = {"ActiveState": "activating", "MainPID": "7"}
REMAINS_ACTIVE = {"ActiveState": "active", ACTIVE_ENTER: "200"}


def ended(at, changed_at=None):
    return {INACTIVE_ENTER: str(at), STATE_CHANGE: str(changed_at or at)}


def evaluate(changes, record):
    """Return the status of a service that started at the time 100, with changed properties."""
    properties = {
        ACTIVE_TARGET: {
            "Wants": TIMER,
            "ActiveState": "active",
            INACTIVE_EXIT: "100",
        },
        STOP_UNIT: {},
        TIMER: {"ActiveState": "active", "Triggers": JOB, INACTIVE_EXIT: "100"},
        JOB: {"TriggeredBy": TIMER, "Wants": STEP},
        STEP: {"WantedBy": JOB},
    }
    for name, changed in changes.items():
        properties[name] = properties.get(name, {}) | changed
    defaults = {"LoadState": "loaded", "ActiveState": "inactive", "Type": "simple"}
    units = {name: Unit(defaults | {"Id": name} | own) for name, own in properties.items()}
    return evaluate_service(units, record)


def list_remaining_failures(unit, changes, *, term=TERM - 1, has_hold=False):
    service = evaluate(changes, ServiceRecord(start_allowed=True, has_hold=has_hold))
    schedule = JobSchedule(TERM, failed_runs={unit: FailedRun(1, "node2", term)})
    return [*drop_ended_failures(schedule, service)]


GOOD_RUNS = {
    "plain": {JOB: ended(200)},
    "before the target was reached": {
        JOB: ended(200),
        ACTIVE_TARGET: {INACTIVE_EXIT: "300"},
    },
    "before the timer was resumed": {JOB: ended(200), TIMER: {INACTIVE_EXIT: "300"}},
    "stopped after its end": {JOB: ended(200), sentinel_name(JOB): ended(210)},
    "remains active": {JOB: REMAINS_ACTIVE},
    "remains active after exit code 143": {JOB: REMAINS_ACTIVE | {"ExecMainStatus": "143"}},
}
NO_GOOD_RUNS = {
    "never ran": {},
    "never ran, and systemd was reloaded": {JOB: ended(0, changed_at=200)},
    "ran in an earlier term": {JOB: ended(50)},
    "was reset by the promotion": {JOB: ended(50, changed_at=90)},
    "runs again": {JOB: ended(200) | RUNNING},
    "was skipped": {JOB: ended(200) | {"Result": "exec-condition"}},
    "was stopped": {JOB: ended(200), sentinel_name(JOB): ended(190)},
    "was stopped again, before its sentinel had started": {
        JOB: ended(200) | {INACTIVE_EXIT: "180"},
        sentinel_name(JOB): ended(150),
    },
    "exited because of SIGTERM": {JOB: ended(200) | {"ExecMainStatus": "143"}},
    "only its step ran": {STEP: ended(200)},
}


@pytest.mark.parametrize("case", GOOD_RUNS)
def test_good_run_ends_failure_from_another_node(case):
    assert list_remaining_failures(JOB, GOOD_RUNS[case]) == []


@pytest.mark.parametrize("case", NO_GOOD_RUNS)
def test_failure_from_another_node_stays_without_good_run(case):
    assert list_remaining_failures(JOB, NO_GOOD_RUNS[case]) == [JOB]


@pytest.mark.parametrize(
    ("step", "remaining"),
    [
        (ended(200), []),
        ({"ConditionResult": "no", "ConditionTimestampMonotonic": "190"}, []),
        (ended(200) | FAILED, [STEP]),
        (ended(200, changed_at=300), [STEP]),
    ],
    ids=["succeeded", "skipped", "failed", "reset"],
)
def test_good_run_of_job_ends_failure_of_its_step_unless_that_has_failed_again(step, remaining):
    assert list_remaining_failures(STEP, {JOB: ended(200), STEP: step}) == remaining


@pytest.mark.parametrize(
    ("changes", "counts_for"),
    [
        ({JOB: ended(200) | RUNNING}, [(JOB, TIMER, STEP)]),
        ({JOB: ended(200) | {"ExecMainStatus": "143"}}, [(JOB, TIMER, STEP)]),
        ({JOB: ended(200) | RUNNING, STEP: ended(200) | FAILED}, [(JOB, TIMER)]),
        ({JOB: ended(200) | RUNNING, STEP: ended(200) | RUNNING}, [(JOB, TIMER), (STEP,)]),
        ({JOB: ended(50) | RUNNING}, []),
        ({JOB: ended(200) | FAILED}, []),
    ],
    ids=["runs again", "143", "step has failed", "step runs again", "first run", "has failed"],
)
def test_journal_decides_only_about_runs_whose_result_systemd_lacks(changes, counts_for):
    service = evaluate(changes, ServiceRecord(start_allowed=True))
    assert [run.counts_for for run in service.unclear_runs] == counts_for


def test_late_answer_of_journal_does_not_hide_newer_failure():
    service = evaluate({JOB: ended(200) | FAILED}, ServiceRecord(start_allowed=True))
    assert service.with_good_runs([JOB]).job_results[JOB] == JobResult.FAILED


@pytest.mark.parametrize("ended_at", [200, 0], ids=["after a run", "without a process"])
def test_reset_ends_failure_unless_stop_has_caused_it(ended_at):
    reset = {JOB: ended(ended_at, changed_at=300)}
    assert list_remaining_failures(JOB, reset, term=TERM) == []
    assert list_remaining_failures(JOB, reset, term=TERM, has_hold=True) == [JOB]


def test_job_does_not_leave_the_service_during_stop():
    assert list_remaining_failures("gone.service", {}) == []
    assert list_remaining_failures("gone.service", {}, has_hold=True) == ["gone.service"]


@pytest.mark.parametrize("triggered_by", [TIMER, ""], ids=["timer loaded", "timer unloaded"])
def test_passive_node_does_not_warn_of_job_that_once_failed_on_it(triggered_by):
    changes = {name: {"ActiveState": "inactive"} for name in (ACTIVE_TARGET, TIMER)}
    changes[JOB] = FAILED | {"TriggeredBy": triggered_by}
    changes[STEP] = FAILED
    changes |= {sentinel_name(name): {ACTIVE_ENTER: "100"} for name in (JOB, STEP)}
    assert evaluate(changes, ServiceRecord()).warnings == ()


@pytest.fixture
def world(open_node):
    world = open_node(period=20, cycle_seconds=2)  # The journal's answer serves the next cycle.
    world.join_unit(TIMER)
    world.systemd.units[JOB] = "inactive"
    job = {"Type": "oneshot", "TriggeredBy": TIMER}
    world.systemd.properties = {TIMER: {"Triggers": JOB}, JOB: job}
    return world


def take_over_after_failure_on_node2(world):
    schedule = JobSchedule(TERM, failed_runs={JOB: FailedRun(1000, "node2", TERM)})
    rank = Rank(Tier.PREFERRED, 0, 1)
    world.set_peer_active("node2", term=TERM, job_schedule=schedule, rank=rank)
    world.run()
    world.take_offline("node2")
    world.advance_clock(60)
    world.run()
    assert world.is_active


@pytest.mark.slow
def test_failure_from_another_node_reaches_status_metrics_and_webhook(world):
    configure_webhook(world)
    take_over_after_failure_on_node2(world)
    world.make_peers_unfit()  # The jump costs the lease, and this node must win the next election.
    world.advance_clock(ALERT_DELAY_SECONDS)
    run_periods(world, 3)
    warning = read_warnings(world)["unit_failed"]
    assert (warning["unit"], warning["node"]) == (JOB, "node2")
    assert_names(warning["remedy"], "node2", JOB)
    assert read_metrics(world)["warning unit_failed true"] == 1
    assert sum(JOB in message for message in list_messages(world)) == 1


@pytest.mark.slow
def test_check_fails_until_the_moment_at_which_the_job_has_succeeded(world):
    take_over_after_failure_on_node2(world)
    result = world.run("check")
    assert result.code == 2
    assert JOB in result.journal
    world.systemd.properties[JOB] |= ended(5_000_000)
    assert world.run("check").code == 0


def end_run_with_143(world, kind):
    """End a run, and return the file that `journalctl` creates when it is called."""
    world.systemd.properties[JOB] |= ended(5_000_000) | {"ExecMainStatus": "143"}
    journal = world.bin_dir / "journal"
    journal.write_text(format_journal((kind, 5)))
    called_flag = world.bin_dir / "called"
    write_program(world.bin_dir / "journalctl", f"touch {called_flag}; cat {journal}")
    return called_flag


@pytest.mark.slow
def test_exit_code_143_ends_warning_only_if_the_journal_shows_no_stop(world):
    take_over_after_failure_on_node2(world)
    called_flag = end_run_with_143(world, "stopped oneshot")
    world.run()
    assert called_flag.exists()
    assert [*read_warnings(world)] == ["unit_failed"]
    assert world.run("check").code == 2
    end_run_with_143(world, "good oneshot")
    assert world.run("check").code == 0
    world.run()
    assert read_warnings(world) == {}
    assert world.read_marker_for("node3").job_schedule.failed_runs == {}


@pytest.mark.slow
def test_journal_is_not_asked_without_a_warning(world):
    called_flag = end_run_with_143(world, "good oneshot")
    world.run()
    world.run()
    world.run("check")
    assert world.is_active
    assert not called_flag.exists()
