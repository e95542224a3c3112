"""Test what the installer makes of cron files. tests/lab/test_escaping_processes.py runs cron."""

import subprocess

import pytest

from agent.util.refusal import RefusalError
from agent.version.install import cron, cron_daemon
from tests.support.messages import assert_names

PATH = "/etc/cron.d/billing"


def list_lines(content):
    return [line for line in content.decode().splitlines() if not line.startswith("#")]


def test_job_gets_its_variables_and_the_launcher_does_not(tmp_path):
    text = f"A = 'x  y'\nBASH_ENV=/none\nHOME={tmp_path}\n 5 4 * * 1 app echo \"$A \\%d\" $PWD%in"
    files = cron.convert_cron_file(PATH, text.encode())
    mail, job = list_lines(files.pop(PATH))
    ((script_path, script),) = files.items()
    assert mail == "MAILTO=app"
    assert job == f"5 4 * * 1 root exec {cron.CRON_LAUNCHER_PATH} app {script_path}%in"
    assert subprocess.check_output(["sh", "-c", script], text=True) == f"x  y %d {tmp_path}\n"


def test_recipient_of_the_mails_is_kept():
    files = cron.convert_cron_file(PATH, b'MAILTO=""\n@daily app true\n')
    assert list_lines(files[PATH])[:-1] == ['MAILTO=""']


def test_system_crontab_still_runs_the_jobs_of_the_node_everywhere():
    own = "17 *\t* * *\troot\tcd / && run-parts --report /etc/cron.hourly"
    files = cron.convert_cron_file("/etc/crontab", f"{own}\n@daily root bill\n".encode())
    lines = list_lines(files["/etc/crontab"])
    assert own in lines
    assert cron.CRON_LAUNCHER_PATH in lines[-1]


@pytest.mark.parametrize("directory", ["/etc/cron.billing", "/etc/cron.daily-billing"])
def test_system_crontab_runs_a_directory_of_the_operator_on_the_active_node_only(directory):
    files = cron.convert_cron_file("/etc/crontab", f"@daily root run-parts {directory}\n".encode())
    assert cron.CRON_LAUNCHER_PATH in list_lines(files["/etc/crontab"])[-1]


@pytest.mark.parametrize(
    ("path", "content"),
    [
        (PATH, b"# This replaces a package's file.\n"),
        (PATH, b"MAILTO=root\n"),
        ("/etc/cron.daily/man-db", b"#!/bin/sh\n"),
        ("/etc/cron.d/.placeholder", b"text"),
        ("/etc/cron.allow", b"root\n"),
        ("/opt/app/etc/cron.d/billing", b"@daily root bill\n"),
    ],
)
def test_file_without_a_job_is_installed_as_it_is(path, content):
    assert cron.convert_cron_files({path: content}) == {}


def test_anacrontab_with_only_debians_jobs_and_guarded_ones_is_accepted():
    own = b"START_HOURS_RANGE=3-22\n1\t5\tcron.daily\trun-parts --report /etc/cron.daily\n"
    guarded = b"@monthly 5 bill systemctl is-active --quiet active.target && /opt/bill\n"
    assert cron.convert_cron_file("/etc/anacrontab", own + guarded) == {}


@pytest.mark.parametrize(
    "schedule",
    [
        *("*/15 0-23/2 1,15 * *", "30\t02  * JAN-mar,12 Mon-Fri", "*/90 * * * 7", "@annually"),
        *("0 0 * * mon-5/2", "*,5 * 31 dec sun"),
    ],
)
def test_schedule_that_cron_runs_is_accepted(schedule):
    files = cron.convert_cron_file(PATH, f"{schedule} app true\n".encode())
    assert list_lines(files[PATH])[-1].startswith(schedule)


@pytest.mark.parametrize(
    "schedule",
    [
        # `crontab -n` of Debian 12 and 13 rejects these.
        *("0/15 * * * *", "*/0 * * * *", "1, * * * *", "30 2 L * *", "30 2 ? * MON", "-5 * * * *"),
        *("30 2 * * monday", "30 2 * * Mo-Fr", "30 2 * Sept *", "0 0 * mon *", "0 0 * * */mon"),
        "30\u00a02 * * *",
        # cron ignores the end of a field in these, and runs the job at other times.
        *("30 2 * * 1#2", "30 2 * * 1\u20135", "02:30 * * * *", "*5 * * * *"),
    ],
)
def test_schedule_that_cron_does_not_understand_is_refused(schedule):
    with pytest.raises(RefusalError) as refusal:
        cron.convert_cron_file(PATH, f"@daily app true\n{schedule} app true\n".encode())
    assert_names(str(refusal.value), f"line 2 of {PATH}")


def test_job_of_an_unknown_user_is_refused():
    files = cron.convert_cron_files({PATH: b"@daily root true\n* * * * * php7 /opt/job.php\n"})
    with pytest.raises(RefusalError) as refusal:
        cron_daemon.validate_cron_users(files.values())
    assert_names(str(refusal.value), "php7")
