"""Test how the installer of `[service]` shares a node with other programs that install packages."""

import subprocess
import sys

import pytest

from agent.version.install import debian_packages
from agent.version.install.boot_links import list_boot_links
from agent.version.install.state_files import load_state_file
from tests.support.messages import raises_refusal

WANTS = "etc/systemd/system/multi-user.target.wants"
OTHER_INSTALLER = f"""
import fcntl, os, time
lock = open("{debian_packages.APT_LOCK_PATH}", "w")
fcntl.lockf(lock, fcntl.LOCK_EX)
open("busy", "w").close()
print(flush=True)
while not os.path.exists("updated"):
    time.sleep(0.01)
time.sleep(0.3)
os.symlink("/nowhere", "{WANTS}/exporter.service")
open("etc/passwd", "a").write("exporter:x:101:101::/:/bin/false\\n")
os.unlink("busy")
"""
APT_GET = f"""#!/bin/sh
cd "$(dirname "$0")/.."
[ "$1" = install ] || exec touch updated
while [ -e busy ]; do sleep 0.01; done # The real apt would wait for the other program's lock.
echo "$NEEDRESTART_SUSPEND" > needrestart
ln -s /nowhere {WANTS}/shop.service
echo shop:x:102:102::/:/bin/false >> etc/passwd
"""


@pytest.fixture
def root(tmp_path, monkeypatch):
    for name in ("bin", "usr/sbin", "var/lib/dpkg", WANTS):
        (tmp_path / name).mkdir(parents=True)
    for name in ("passwd", "group"):
        (tmp_path / "etc" / name).touch()
    (tmp_path / "bin/apt-get").write_text(APT_GET)
    (tmp_path / "bin/apt-get").chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path / "bin"), prepend=":")
    return tmp_path


def start_other_installer(root):
    command = [sys.executable, "-c", OTHER_INSTALLER]
    process = subprocess.Popen(command, cwd=root, stdout=subprocess.PIPE)
    process.stdout.readline()
    return process


@pytest.mark.slow
def test_servers_and_accounts_of_another_installation_are_left_alone(root):
    with start_other_installer(root):
        debian_packages.install_packages(root, ["shop-server"])
    assert list_boot_links(root) == {f"{WANTS}/exporter.service"}
    assert load_state_file(root, "accounts.json")["user"]["created"] == ["shop"]
    disabled = [path.name for path in (root / "etc/bootstrap/installer/disabled").iterdir()]
    assert disabled == ["shop.service"]


def test_needrestart_restarts_nothing_during_the_installation(root):
    debian_packages.install_packages(root, ["shop-server"])
    assert (root / "needrestart").read_text() == "1\n"


def test_wait_for_another_installation_is_bounded(root, monkeypatch):
    monkeypatch.setattr(debian_packages, "APT_LOCK_TIMEOUT_SECONDS", 0)
    with start_other_installer(root) as process:
        try:
            with raises_refusal("apt_locked"), debian_packages.hold_apt_lock(root):
                pass
        finally:
            process.kill()


@pytest.mark.parametrize(
    ("simulation", "code", "name"),
    [
        ("echo 'Remv chrony [4.6.1-3]'; echo 'Inst ntpsec (1.2.3)'", "package_conflict", "chrony"),
        ("exit 100", "package_unavailable", "ntpsec"),
    ],
)
def test_package_that_apt_refuses_is_told_from_one_in_its_way(root, simulation, code, name):
    (root / "bin/apt-get").write_text(
        f'#!/bin/sh\ncase "$*" in *--no-remove*) exit 100 ;; *--simulate*) {simulation} ;; esac\n'
    )
    error = debian_packages.explain_apt_failure(["ntpsec"], has_update_succeeded=True)
    assert error.code == code
    assert name in str(error)
