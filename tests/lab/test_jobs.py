"""Timers, path units and their jobs on a real systemd."""

import time

import pytest

from tests.lab.experiments import job_events
from tests.lab.experiments.job_events import JOINS_SERVICE, UNIT_DIRECTORY
from tests.lab.support.cluster import list_test_suites
from tests.lab.support.host import wait_for
from tests.lab.support.marks import with_no_lab

TRIGGERS = {
    "missed.timer": "[Timer]\nOnCalendar=2199-01-01\nAccuracySec=10ms\nPersistent=true",
    "deferred.timer": "[Timer]\nOnCalendar=2199-01-01\nAccuracySec=10ms",
    "relative.timer": "[Timer]\nOnActiveSec=10ms\nAccuracySec=10ms",
    "boot.timer": "[Timer]\nOnBootSec=10ms\nAccuracySec=10ms",
    "eager.timer": "Requires=eager.service\n[Timer]\nOnCalendar=2199-01-01",
    "chained.timer": "Requires=chained.service\n[Timer]\nOnUnitActiveSec=3\nAccuracySec=10ms",
    "idle.timer": "[Timer]\nOnUnitActiveSec=1d",
    "inbox.path": "[Path]\nPathExists=/run/inbox",
}


def format_calendar(at):
    return time.strftime("%Y-%m-%d %H:%M:%S UTC", time.gmtime(at))


def sleep_until(at):
    time.sleep(max(0, at - time.time()))


@with_no_lab
@pytest.mark.parametrize("suite", list_test_suites())
def test_triggered_systemd_jobs_stop_when_node_becomes_passive(suite):
    machine = job_events.create_machine(suite)
    for trigger, text in TRIGGERS.items():
        name = trigger.partition(".")[0]
        machine.write(f"{UNIT_DIRECTORY}/{trigger}", JOINS_SERVICE + text)
        command = f"/bin/sh -c 'rm -f /run/{name}; echo {name} >> /run/runs'"
        machine.write(f"{UNIT_DIRECTORY}/{name}.service", f"[Service]\nExecStart={command}\n")
    machine.write(f"{UNIT_DIRECTORY}/inbox.service.d/slow.conf", "[Service]\nExecStopPost=sleep 60")
    # The start of this job is still queued when the promotion is complete.
    queued = "[Unit]\nWants=slow.service\nAfter=slow.service"
    machine.write(f"{UNIT_DIRECTORY}/eager.service.d/queued.conf", queued)
    slow = "[Service]\nType=oneshot\nExecStart=sleep 3\n[Install]\nWantedBy=multi-user.target"
    machine.write(f"{UNIT_DIRECTORY}/slow.service", slow)
    # A unit that multi-user.target wants keeps systemd from forgetting when the timers last ran.
    server = "[Service]\nExecStart=tail -f /dev/null\n[Install]\nWantedBy=multi-user.target\n"
    machine.write(f"{UNIT_DIRECTORY}/web.service", JOINS_SERVICE + server)
    machine.run(f"systemctl enable web.service slow.service {' '.join(TRIGGERS)}")
    machine.call_agent("run_cycle", "")

    def count_runs(name):
        return machine.run("cat /run/runs").split().count(name)

    def schedule(timer):
        """Make a timer due soon. The next steps must end before then, even on a busy host."""
        due_at = int(time.time()) + 9
        text = f"[Timer]\nOnCalendar={format_calendar(due_at)}"
        machine.write(f"{UNIT_DIRECTORY}/{timer}.d/soon.conf", text)
        machine.run("systemctl daemon-reload")
        return due_at

    def promote(term):
        machine.call_agent("start", term)
        machine.run("systemctl start active.target")
        machine.call_agent("serve")
        return machine.call_agent("observe_jobs", term, "")

    assert promote(1)["idle"] == ["idle.timer"]
    wait_for("both relative timers", lambda: count_runs("relative") == count_runs("boot") == 1, 5)
    wait_for("the timer that counts from its first run", lambda: count_runs("chained") >= 2, 10)
    due_at = schedule("missed.timer")
    machine.call_agent("observe_jobs", 1, "")
    machine.call_agent("demote")
    sleep_until(due_at + 1)
    # The jobs of the relative timers may have been running at the last look.
    assert {*promote(2)["lost"]} & {"missed.timer", "deferred.timer"} == {"missed.timer"}
    wait_for("the relative timer, again", lambda: count_runs("relative") == 2, 5)

    machine.run("touch /run/inbox")
    wait_for("the job of the path unit", lambda: count_runs("inbox") == 1, 5)
    due_at = schedule("deferred.timer")
    assert "inbox.service" in machine.call_agent("observe_jobs", 2, "request")["awaited"]
    sleep_until(due_at + 1)
    assert machine.call_agent("observe_jobs", 2, "request")["faults"] == []
    assert count_runs("deferred") == 0

    machine.call_agent("end_job_wait")
    machine.call_agent("observe_jobs", 2, "")
    wait_for("the deferred job", lambda: count_runs("deferred") == 1, 5)
    assert count_runs("missed") == count_runs("eager") == 0

    def is_reported():
        return "missed.timer" in machine.call_agent("observe_jobs", 2, "")["lost"]

    assert is_reported()
    machine.run("systemctl start missed.service")
    wait_for("its success", lambda: not is_reported(), 10)


@pytest.mark.long
@with_no_lab
@pytest.mark.parametrize("suite", list_test_suites())
@pytest.mark.sample(1)
def test_jobs_run_once_or_are_reported_in_random_scenarios(suite):
    """tests/lab/experiments/job_events.py runs any other seeds."""
    machine = job_events.create_machine(suite)
    counts = [job_events.Case(machine, seed).run() for seed in (1, 2, 3)]
    assert sum(count["crashes"] + count["failbacks"] for count in counts) > 0
