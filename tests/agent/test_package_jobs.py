"""Tests for the advice of `loader.py check` on the jobs of packages. They use the real dpkg."""

import gzip
import re
import shutil
import time
from pathlib import Path

import pytest

from agent.reporting.package_jobs import (
    PACKAGE_CRON_ADVICE,
    PACKAGE_TIMER_ADVICE,
    describe_package_jobs,
)
from agent.util.paths import Paths
from agent.version.install.cron import convert_cron_file
from tests.agent.support.node_warnings import read_warnings
from tests.support.messages import assert_names

pytestmark = pytest.mark.skipif(not shutil.which("dpkg-query"), reason="needs dpkg")

CRON_LINE = "*/5 * * * * root poll\n"


@pytest.fixture
def paths(tmp_path):
    paths = Paths(str(tmp_path))
    write(paths, "/etc/bootstrap/loader.conf")
    write(paths, "/usr/sbin/cron")
    return paths


def write(paths, name, text=""):
    path = Path(paths.root, name[1:])
    path.parent.mkdir(parents=True, exist_ok=True)
    with path.open("a") as file:
        file.write(text)
    return path


def install_package(paths, package, files, *, age_seconds=-5):
    """Enter a package into dpkg's database and log, and write its files."""
    fields = "Status: install ok installed\nVersion: 1\nArchitecture: all\n"
    write(paths, "/var/lib/dpkg/status", f"Package: {package}\n{fields}\n")
    write(paths, f"/var/lib/dpkg/info/{package}.list", "".join(f"{name}\n" for name in files))
    at = time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(time.time() - age_seconds))
    write(paths, "/var/log/dpkg.log", f"{at} install {package}:all <none> 1\n")
    for name, text in files.items():
        write(paths, name, text).chmod(0o755)


def enable(paths, unit, target="timers.target"):
    write(paths, f"/etc/systemd/system/{target}.wants/{unit}")


def list_findings(paths):
    """Return the timer or cron file that each warning names."""
    advice = (PACKAGE_TIMER_ADVICE, PACKAGE_CRON_ADVICE)
    warnings = [line for line in describe_package_jobs(paths) if line not in advice]
    return [re.search(r"/etc/\S+|\S+\.timer", line)[0] for line in warnings]


def test_jobs_of_added_package_are_listed_with_advice_until_they_are_tied(paths):
    timer_file = "/lib/systemd/system/poll.timer"
    install_package(paths, "poller", {"/etc/cron.d/poller": CRON_LINE, timer_file: ""})
    enable(paths, "poll.timer")
    timer, timer_advice, cron_file, cron_advice = describe_package_jobs(paths)
    assert_names(timer, "poll.timer", " poller")
    assert_names(cron_file, "/etc/cron.d/poller", " poller")
    assert (timer_advice, cron_advice) == (PACKAGE_TIMER_ADVICE, PACKAGE_CRON_ADVICE)
    enable(paths, "poll.timer", "active.target")
    guarded = CRON_LINE.replace("poll", "systemctl is-active --quiet active.target && poll")
    Path(paths.root, "etc/cron.d/poller").write_text(guarded)
    assert [*describe_package_jobs(paths)] == []


@pytest.mark.parametrize(
    ("name", "text"),
    [("/etc/cron.d/poller", CRON_LINE), ("/etc/cron.daily/poller", "#!/bin/sh\npoll\n")],
)
def test_cron_file_of_package_is_not_listed_once_it_is_in_files(paths, name, text):
    install_package(paths, "poller", {name: text})
    assert list_findings(paths) == [name]
    Path(paths.root, name[1:]).write_bytes(convert_cron_file(name, text.encode())[name])
    assert list_findings(paths) == []


def test_package_of_image_counts_only_if_it_owns_a_unit_or_shared_directory(paths):
    owned = {"db": "/usr/lib/systemd/system/db@.service", "wiki": "/var/lib/wiki", "man": "/man"}
    for package, name in owned.items():
        files = {f"/etc/cron.daily/{package}": "work\n", name: ""}
        install_package(paths, package, files, age_seconds=86_400)
    assert list_findings(paths) == []
    enable(paths, "db@main.service", "active.target")
    drop_in = "/etc/systemd/system/active-disk.service.d/directories.conf"
    write(paths, drop_in, "X-Stored=/var/lib/wiki\n")
    assert list_findings(paths) == ["/etc/cron.daily/db", "/etc/cron.daily/wiki"]


def test_jobs_that_do_not_run_or_belong_to_the_node_are_not_listed(paths):
    files = {
        "/etc/cron.d/commented": f"# {CRON_LINE}",
        "/etc/cron.d/old.dpkg-dist": CRON_LINE,
        "/etc/cron.d/yields": "0 0 * * * root test -d /run/systemd/system || renew\n",
        "/lib/systemd/system/disabled.timer": "",
        "/lib/systemd/system/masked.timer": "",
    }
    install_package(paths, "quiet", files)
    install_package(paths, "apache2", {"/etc/cron.daily/apache2": "clean\n"})
    enable(paths, "masked.timer")
    (paths.agent_unit.parent / "masked.timer").symlink_to("/dev/null")
    assert list_findings(paths) == []


def test_job_without_a_package_is_listed_unless_it_is_older_than_the_agent(paths):
    """The setup script of an earlier release may have installed it, and not write it again."""
    install_package(paths, "cron", {"/etc/cron.d/of-image": CRON_LINE})
    write(paths, "/etc/cron.d/generated", CRON_LINE)
    time.sleep(0.02)  # The times of files are coarse.
    paths.loader_conf.touch()
    time.sleep(0.02)
    write(paths, "/etc/crontab", CRON_LINE)
    write(paths, "/etc/cron.d/declared", CRON_LINE.replace("\n", " # on every node\n"))
    assert list_findings(paths) == ["/etc/crontab"]


def test_package_is_found_in_rotated_log_and_its_cron_file_counts_only_with_cron(paths):
    install_package(paths, "poller", {"/etc/cron.d/poller": CRON_LINE})
    log = Path(paths.root, "var/log/dpkg.log")
    log.with_name("dpkg.log.2.gz").write_bytes(gzip.compress(log.read_bytes()))
    log.with_name("dpkg.log.3.gz").write_bytes(gzip.compress(b"")[:10] + b"damaged")
    log.unlink()
    assert list_findings(paths) == ["/etc/cron.d/poller"]
    Path(paths.root, "usr/sbin/cron").unlink()
    assert list_findings(paths) == []


@pytest.mark.slow
def test_status_warns_of_a_job_that_an_installation_has_left_until_it_is_gone(world):
    write(world.paths, "/usr/sbin/cron")
    write(world.paths, "/etc/bootstrap/setup.cron", "/etc/cron.d/billing\n")
    job = write(world.paths, "/etc/cron.d/billing", CRON_LINE)
    for has_job in (True, False):
        world.run()
        world.run()
        assert ("cron_job_on_every_node" in read_warnings(world)) == has_job
        job.unlink(missing_ok=True)
