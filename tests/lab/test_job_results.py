"""Jobs whose result only the journal has, on booted nodes of each Debian release.

tests/agent/test_job_journal.py and tests/protocol/test_failed_jobs.py have the quick tests.
"""

import time

import pytest

from tests.lab.support.disk_lab import SLOW_SECONDS, run_script, succeeds
from tests.lab.support.job_warnings import expect_failures, list_job_warnings, wait_for_cycles
from tests.lab.support.marks import with_no_lab
from tests.lab.support.service_lab import ServiceLab, run_slow_command

ONESHOT = "oneshot.service"
SIMPLE = "simple.service"
JOBS = (ONESHOT, SIMPLE)
LATE = "late.service"
QUIET = "quiet.service"
FAILOVER_SECONDS = 45  # The successor is promoted within this time after a crash.

NEVER = "[Timer]\nOnCalendar=2199-01-01\n"
JOB_COMMAND = "ExecStart=/bin/sh /run/job.sh\n"
FILES = {
    "cluster.toml": """\
ports = ["8080"]
[service]
units = ["web", "oneshot.timer", "simple.timer", "late.timer", "quiet.timer"]
files = { "/etc/systemd/system/helper.service" = "helper.service" }
check = "http://localhost:8080/"
""",
    "web.service": """\
[Service]
ExecStartPre=/bin/sh -c 'while [ -e /run/slow-start ]; do sleep 0.2; done'
ExecStart=/usr/bin/python3 -m http.server -d /usr/share 8080
""",
    ONESHOT: f"[Unit]\nStartLimitIntervalSec=0\n[Service]\nType=oneshot\n{JOB_COMMAND}",
    SIMPLE: f"[Unit]\nStartLimitIntervalSec=0\n[Service]\n{JOB_COMMAND}",
    LATE: "[Service]\nType=oneshot\nExecStart=/bin/touch /run/ran-late\n",
    # The journal lacks this job's good runs, and systemd stops the job with its unneeded helper.
    QUIET: f"""\
[Unit]
Requires=helper.service
After=helper.service
[Service]
Type=oneshot
LogLevelMax=notice
{JOB_COMMAND}""",
    "helper.service": "[Unit]\nStopWhenUnneeded=yes\n[Service]\nExecStart=/bin/sleep 999\n",
    "quiet.timer": NEVER,
    "oneshot.timer": NEVER,
    "simple.timer": NEVER,
    "late.timer": f"[Unit]\nAfter=web.service\n{NEVER}",
}
BOTH_JOBS = " ".join(JOBS)


def set_script(lab, node, script):
    """Set what the next runs of both jobs do. Each run adds a line to /run/runs."""
    run_script(lab, node, f'echo "echo >> /run/runs; {script}" > /run/new; mv /run/new /run/job.sh')


def schedule_timers(lab, node, calendar, *jobs):
    timers = [job.replace(".service", ".timer") for job in jobs]
    for timer in timers:
        directory = f"/run/systemd/system/{timer}.d"
        settings = rf"[Timer]\nOnCalendar=\nOnCalendar={calendar}\nAccuracySec=1ms\n"
        run_script(lab, node, f"mkdir -p {directory}; printf '{settings}' > {directory}/test.conf")
    run_script(lab, node, "systemctl daemon-reload")


def run_without_pause(lab, node, script):
    """Let the timers start both jobs again as soon as they have ended, and wait for some runs."""
    set_script(lab, node, f"sleep 3; {script}")
    run_script(lab, node, ": > /run/runs")
    schedule_timers(lab, node, "*:*:*", *JOBS)
    has_run_often = "[ $(wc -l < /run/runs) -ge 8 ]"
    lab.wait_for("some runs", lambda: succeeds(lab, node, has_run_often), SLOW_SECONDS)


def wait_until_idle(lab, node):
    is_idle = f"! systemctl is-active {BOTH_JOBS} | grep -qE '^(de)?activ'"
    lab.wait_for("the end of the runs", lambda: succeeds(lab, node, is_idle))


def run_once(lab, node, script):
    set_script(lab, node, script)
    run_script(lab, node, f"systemctl start {BOTH_JOBS} || :")
    wait_until_idle(lab, node)


def start_endless_runs(lab, node, exit_code):
    """Start runs that end only with SIGTERM, and then have this exit code."""
    set_script(lab, node, f"trap 'exit {exit_code}' TERM; sleep 999 & wait")
    run_script(lab, node, f"systemctl start --no-block {BOTH_JOBS}")
    lab.wait_for("both runs", lambda: {*lab.fetch_status(node).get("jobs", ())} == {*JOBS})


def check_that_stopped_runs_are_no_success(lab, node):
    # systemd's state differs after a second stop in a row.
    cases = [(0, ["stop"]), (0, ["stop"]), (143, ["restart", "stop"]), (143, ["kill"])]
    for exit_code, verbs in cases:
        start_endless_runs(lab, node, exit_code)
        for verb in verbs:
            run_script(lab, node, f"systemctl {verb} --no-block {BOTH_JOBS}")
            wait_for_cycles(lab)
            expect_failures(lab, node, *JOBS)


def crash_just_before_a_run(lab, node, successor):
    """Let a run fall due after the successor's promotion, but before its timer has started."""
    run_script(lab, successor, "touch /run/slow-start")
    due_at = int(time.time()) + FAILOVER_SECONDS
    for name in (successor, node):
        schedule_timers(lab, name, time.strftime("%F %T UTC", time.gmtime(due_at)), LATE)
    wait_for_cycles(lab)
    lab.power_off(node)
    lab.wait_for("the due time", lambda: time.time() > due_at + 1, SLOW_SECONDS)
    run_script(lab, successor, "rm /run/slow-start")
    lab.wait_until_active(successor)
    lab.wait_for("the run", lambda: succeeds(lab, successor, "ls /run/ran-late"))


@pytest.mark.long
@with_no_lab
@pytest.mark.parametrize("suite", ["bookworm", "trixie"])
def test_only_a_good_run_ends_the_warning_of_a_job(tmp_path, suite):
    for name, text in FILES.items():
        (tmp_path / name).write_text(text)
    with ServiceLab(tmp_path, suite).run() as lab:
        run_once(lab, "node1", "exit 0")
        run_once(lab, "node1", "exit 1")
        expect_failures(lab, "node1", *JOBS)
        check_that_stopped_runs_are_no_success(lab, "node1")
        run_once(lab, "node1", "timeout --preserve-status 1 sleep 999")  # This exits with 143.
        expect_failures(lab, "node1")

        run_once(lab, "node1", "exit 1")
        expect_failures(lab, "node1", *JOBS)
        set_script(lab, "node1", "sleep 999")
        run_script(lab, "node1", f"systemctl start --no-block {QUIET}")
        wait_for_cycles(lab)
        run_without_pause(lab, "node1", "exit 1")
        expect_failures(lab, "node1", *JOBS)

        crash_just_before_a_run(lab, "node1", "node2")
        wait_for_cycles(lab)
        # The crash has also cost the runs that were due each second, so there may be more warnings.
        warnings = list_job_warnings(lab)
        codes = ("job_interrupted", "unit_failed")
        assert {("node2", code, job) for code in codes for job in JOBS} <= {*warnings}
        assert ("node2", "job_interrupted", QUIET) in warnings
        history = run_slow_command("history")
        assert f"the job {ONESHOT}, running since" in history
        assert "late.timer scheduled" not in history
        start_endless_runs(lab, "node2", 143)
        for verb in ("restart", "stop"):
            run_script(lab, "node2", f"systemctl {verb} --no-block {BOTH_JOBS}")
            wait_for_cycles(lab)
            assert list_job_warnings(lab) == warnings
        run_without_pause(lab, "node2", "exit 1")
        assert list_job_warnings(lab) == warnings
        run_without_pause(lab, "node2", "exit 0")
        set_script(lab, "node2", "sleep 3; exit 143")
        run_script(lab, "node2", f"systemctl start {QUIET}")
        expect_failures(lab, "node2")
        assert lab.find_log_lines("Could not read the journal") == []
