"""Test pam.sh on copies of the PAM files. tests/lab/test_escaping_processes.py runs PAM itself."""

import subprocess

import pytest

from agent.update.embedded_files import EMBEDDED_FILES
from agent.update.render_files import render_node_files
from tests.support.builds import write_tree

RULE = EMBEDDED_FILES["pam.conf"]
STACK = "# A comment.\nsession optional pam_systemd.so\n"


def run_pam_script(root, command):
    script = render_node_files(20, 80, "", ())["/etc/bootstrap/pam.sh"]
    for directory in ("/etc/", "/run/", "/proc/self/"):
        script = script.replace(directory, f"{root}{directory}")
    return subprocess.run(["sh", "-c", script, "pam.sh", command], check=False).returncode


@pytest.fixture
def common_session(tmp_path):
    write_tree(tmp_path, {"etc/bootstrap/pam.conf": RULE, "etc/pam.d/common-session": STACK})
    return tmp_path / "etc/pam.d/common-session"


def test_rule_is_added_once_and_leaves_no_trace(tmp_path, common_session):
    common_session.chmod(0o640)
    for _ in range(2):
        assert run_pam_script(tmp_path, "add") == 0
        assert common_session.read_text() == RULE + STACK
    assert run_pam_script(tmp_path, "remove") == 0
    assert common_session.read_text() == STACK
    assert common_session.stat().st_mode & 0o777 == 0o640
    assert list(common_session.parent.iterdir()) == [common_session]


def test_pam_file_that_is_a_link_stays_a_link(tmp_path, common_session):
    target = common_session.rename(tmp_path / "managed")
    common_session.symlink_to(target)
    assert run_pam_script(tmp_path, "add") == 0
    assert common_session.is_symlink()
    assert target.read_text() == RULE + STACK


def test_failure_to_write_leaves_the_pam_file_whole(tmp_path, common_session):
    (tmp_path / "etc/bootstrap/pam.conf").unlink()
    assert run_pam_script(tmp_path, "add") != 0
    assert common_session.read_text() == STACK


@pytest.mark.parametrize(
    ("cgroup", "is_in_service"),
    [
        ("/active.slice/other.service", True),
        ("/own.slice/web.service/child", True),
        ("/own.slice/_io.service", True),
        ("/system.slice/system-worker.slice/worker@1.service", True),
        ("/system.slice/ssh.service", False),
        ("/system.slice/myweb.service", False),
        ("/user.slice/user-1000.slice/session-3.scope", False),
        ("/", False),
    ],
)
def test_only_processes_that_the_keeper_kills_count_as_the_service(tmp_path, cgroup, is_in_service):
    kills = "io.service web.service worker@.service\n"
    write_tree(tmp_path, {"run/bootstrap/kills": kills, "proc/self/cgroup": f"0::{cgroup}\n"})
    assert run_pam_script(tmp_path, "is-outside-service") == int(is_in_service)
