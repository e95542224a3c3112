"""Test what setup.py does about the cron jobs that a setup script adds.

tests/lab/test_jobs_of_versions.py has the real cron, crontab and dpkg.
"""

import re
import subprocess

import pytest

from agent.util.paths import Paths
from agent.version.install.cron_jobs import list_warned_cron_files
from agent.version.install.cron_watch import delete_replaced_cron_files
from agent.version.install.setup_state import SetupPaths
from agent.version.rollout.setup_result import find_setup_problem
from tests.agent.scripts.test_setup import Node
from tests.agent.support.fake_systemd import write_program
from tests.support.http_server import open_web_servers
from tests.support.messages import assert_names

pytestmark = pytest.mark.slow

JOB = "* * * * * root /opt/send"
GUARD = "systemctl is-active --quiet active.target &&"
DEBIAN_JOB = "17 * * * * root cd / && run-parts --report /etc/cron.hourly\n"
CRON_FILE = "etc/cron.d/billing"
CRONTAB = "var/spool/cron/crontabs/app"
ADD_FILE = f"echo '{JOB}' > {CRON_FILE}"
ADD_SCRIPT = "echo /opt/send > etc/cron.daily/billing; chmod 755 etc/cron.daily/billing"


@pytest.fixture
def node(tmp_path):
    with open_web_servers() as web:
        node = Node(tmp_path, web.site("127.0.0.10"))
        for name in ("etc/cron.d", "etc/cron.daily", "var/spool/cron/crontabs", "usr/sbin"):
            (tmp_path / name).mkdir(parents=True)
        (tmp_path / "usr/sbin/cron").touch()
        (tmp_path / "etc/crontab").write_text(DEBIAN_JOB)
        write_program(node.bin / "dpkg-query", 'echo "$3" | grep -E "poller|/crontab$"')
        write_program(node.bin / "dpkg-hook", f"{' '.join(node.command)} cron $1")
        yield node


def give_version(node, commands, **files):
    setup = {"setup.sh": f"#!/bin/sh -e\ncd {node.root}\n{commands}\n".encode(), **files}
    if (node.etc / "setup.sha256").exists():
        node.switch_version(setup)
    else:
        node.write_first_boot_files(setup)


def install(node, commands, **files):
    """Give the node a version, let it make several attempts, and return why it has refused it."""
    give_version(node, commands, **files)
    node.run_setup(max_attempts=4)
    problem = find_setup_problem(Paths(str(node.root)))
    assert problem is None or problem.code == "setup_failed"
    return problem and problem.message


def list_warned(node):
    return list_warned_cron_files(Paths(str(node.root)))


def has_job(node):
    files = [*node.root.glob("etc/cron*"), *node.root.glob("etc/cron*/*"), node.root / CRONTAB]
    return any("/opt/send" in path.read_text() for path in files if path.is_file())


@pytest.mark.parametrize(
    ("name", "commands"),
    [
        (CRON_FILE, ADD_FILE),
        (CRON_FILE, f"[ -e {CRON_FILE} ] || {ADD_FILE}"),
        (CRON_FILE, f'echo "{JOB} $$" > {CRON_FILE}'),
        (CRON_FILE, f"echo '{JOB}' > job; ln -sf $PWD/job {CRON_FILE}"),
        ("etc/cron.daily/billing", ADD_SCRIPT),
        ("etc/crontab", f"grep -q /opt/send etc/crontab || echo '{JOB}' >> etc/crontab"),
        (CRONTAB, f"grep -qs /opt/send {CRONTAB} || echo '@daily /opt/send' >> {CRONTAB}"),
        (CRON_FILE, f"echo '@daily root {GUARD} true' > {CRON_FILE}; echo '{JOB}' >> {CRON_FILE}"),
    ],
)
def test_new_job_is_refused_at_each_attempt_and_disabled(node, name, commands):
    assert_names(install(node, commands), f"/{name}", "systemctl is-active", "# on every node")
    assert not has_job(node)
    assert (node.root / "etc/crontab").read_text() == DEBIAN_JOB
    assert list_warned(node) == []


def test_refusal_of_a_service_table_says_how_to_ship_the_job(node):
    give_version(node, f"echo '@daily /opt/send' > {CRONTAB}")
    with (node.etc / "setup.sha256").open("a") as checksums:
        (node.etc / "setup/service.json").write_text("")
        empty = "e3b0c44298fc1c149afbf4c8996fb92427ae41e4649b934ca495991b7852b855"
        checksums.write(f"{empty}  service.json\n")
    node.run_setup(max_attempts=2)
    assert_names(node.failed, "[service]", '"/etc/cron.d/service-jobs" = "jobs.cron"', '"app"')


@pytest.mark.parametrize("command", [f"{GUARD} /opt/send", "/opt/send # on every node"])
def test_corrected_version_installs_its_line_although_it_tests_for_it(node, command):
    script = f"grep -qs /opt/send {CRONTAB} || echo '@daily %s' >> {CRONTAB}"
    (node.root / CRONTAB).write_text("@daily /by/hand\n")
    (node.root / CRONTAB).chmod(0o600)
    assert install(node, script % "/opt/send")
    assert not install(node, script % command)
    assert (node.root / CRONTAB).read_text() == f"@daily /by/hand\n@daily {command}\n"
    assert (node.root / CRONTAB).stat().st_mode & 0o777 == 0o600


@pytest.mark.parametrize(
    "commands",
    [
        f"echo '{JOB}' > etc/cron.d/poller",
        f"echo '{JOB}' > etc/cron.d/billing.example",
        f"echo '# {JOB}' > {CRON_FILE}",
        "echo /opt/send > etc/cron.daily/not-executable",
        "echo '* * * * * root /opt/microsoft/omsagent/bin/rotate' > etc/cron.d/omsagent",
        f"dpkg-hook before; {ADD_FILE}; dpkg-hook after",
        f"{ADD_FILE}; rm usr/sbin/cron",
        f"{ADD_FILE}; cd etc/systemd/system/active.target.wants; ln -s /none cron.service",
    ],
)
def test_job_of_somebody_else_or_that_no_standby_runs_is_accepted_at_once(node, commands):
    (node.root / "etc/systemd/system/active.target.wants").mkdir(parents=True)
    give_version(node, commands)
    assert node.run_setup().slept == []
    assert node.is_done
    assert list_warned(node) == []


def test_job_from_before_a_run_of_dpkg_is_still_the_scripts(node):
    assert install(node, f"{ADD_FILE}; dpkg-hook before; dpkg-hook after")


def test_job_that_another_program_writes_at_the_same_time_is_kept_with_a_warning(node):
    assert not install(node, f"[ -e written ] || {ADD_FILE}; touch written")
    assert has_job(node)
    assert list_warned(node) == [f"/{CRON_FILE}"]


def test_job_of_the_serving_version_only_causes_a_warning_until_it_has_a_guard(node):
    (node.root / CRON_FILE).write_text(JOB.replace("* * root", "* 1 root") + "\n")
    (node.root / "etc/cron.d/by-hand").write_text("@daily root /by/hand\n")
    assert not install(node, ADD_FILE)
    assert has_job(node)
    assert list_warned(node) == [f"/{CRON_FILE}"]
    assert not install(node, ADD_FILE.replace("root", f"root {GUARD}"))
    assert list_warned(node) == []


@pytest.mark.parametrize("failed_attempts", [0, 1, 2])
def test_new_vm_installs_the_job_of_a_proven_version_whenever_it_learns_that(node, failed_attempts):
    give_version(node, ADD_FILE)
    if failed_attempts:
        node.run_setup(failed_attempts)
    (node.etc / "setup.proven").write_text((node.etc / "setup.sha256").read_text())
    assert node.run_setup().slept == []
    assert has_job(node)
    assert list_warned(node) == [f"/{CRON_FILE}"]


@pytest.mark.parametrize("end", ["exit 1", "kill -KILL 0"])
def test_job_of_a_failed_or_interrupted_attempt_does_not_pass_for_an_old_one(node, end):
    give_version(node, f"{ADD_FILE}; {end}")
    node.run_setup()
    assert not install(node, "true")
    assert not has_job(node)
    assert "/opt/send" in (node.root / "var/backups/disabled-cron-jobs" / CRON_FILE).read_text()


def test_printed_guard_holds_for_a_job_with_several_commands(node):
    (guard,) = re.findall(r'"(systemctl is-active[^"]*)"', install(node, ADD_FILE))
    job = f"systemctl() {{ return 3; }}; {guard} cd /; echo sent"
    assert subprocess.check_output(["sh", "-c", job]) == b""


@pytest.mark.parametrize(
    "commands",
    [
        f"rm {CRON_FILE}; dpkg-hook before; dpkg-hook after; {ADD_FILE}",
        f'echo "{JOB} --delay $$" > {CRON_FILE}',
    ],
)
def test_job_of_the_serving_version_is_not_refused_however_the_script_writes_it(node, commands):
    (node.root / CRON_FILE).write_text(f"{JOB}\n")
    assert not install(node, commands)
    assert list_warned(node) == [f"/{CRON_FILE}"]


def test_restored_job_does_not_replace_a_later_line(node):
    later = "@daily /opt/later # on every node"
    first = f"echo '@daily /opt/send' > {CRONTAB}; touch written"
    assert not install(
        node, f"if [ -e written ]; then echo '{later}' >> {CRONTAB}; else {first}; fi"
    )
    assert set((node.root / CRONTAB).read_text().splitlines()) == {later, "@daily /opt/send"}


def test_file_of_a_script_is_not_kept_as_the_original_of_a_shipped_one(node, monkeypatch):
    monkeypatch.setenv("PATH", str(node.bin), prepend=":")
    for name in ("billing", "poller", "by-hand"):
        (node.root / "etc/cron.d" / name).write_text(f"{JOB}\n")
    shipped = ["/etc/cron.d/billing", "/etc/cron.d/poller"]  # A package has the second one.
    delete_replaced_cron_files(SetupPaths(str(node.root)), shipped)
    assert {path.name for path in node.root.glob("etc/cron.d/*")} == {"poller", "by-hand"}
