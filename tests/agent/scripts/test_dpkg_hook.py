"""Test for how long a stopped unit cannot start, with the real dpkg and its hook."""

import os
import shutil

import pytest

from deploy.util.checkout import CHECKOUT_DIR
from tests.agent.scripts.test_dpkg_wrapper import build_package
from tests.agent.support.disk_nodes import boot_disk_nodes

pytestmark = [pytest.mark.slow, pytest.mark.skipif(os.getuid() != 0, reason="needs root to mount")]

IS_BLOCKED = "test -e /run/bootstrap/blocked/db.service"  # This is the unit's start condition.
HOLD_LOCK = """python3 -c 'import fcntl, os
fcntl.lockf(os.open("/var/lib/dpkg/lock-frontend", os.O_WRONLY | os.O_CREAT), fcntl.LOCK_EX)
os.system("dpkg --configure -a")'"""


@pytest.fixture
def node(tmp_path):
    """Return a node on which an operator has stopped db.service."""
    with boot_disk_nodes(tmp_path) as (node, _):
        node.fake_program("systemctl", '[ "$1" != is-active ] || echo inactive')
        for name in ("scripts/dpkg_hook.sh", "templates/dpkg.conf"):
            shutil.copy(CHECKOUT_DIR / "agent" / name, tmp_path)  # A node hides /var and /srv.
        node.shell(f"""
            mkdir -p /run/systemd/system
            cp {tmp_path}/dpkg_hook.sh /etc/bootstrap/
            cp {tmp_path}/dpkg.conf /etc/dpkg/dpkg.cfg.d/bootstrap
            printf '0 db.service' > /etc/bootstrap/stopped""")
        yield node


@pytest.mark.parametrize(
    ("command", "script"),
    [
        pytest.param("dpkg -i /run/mistyped.deb", ":", id="mistyped file"),
        pytest.param(HOLD_LOCK, ":", id="held lock"),
        pytest.param("dpkg -i /run/shop.deb", "kill -HUP $PPID", id="lost session"),
    ],
)
def test_stopped_unit_can_be_started_however_dpkg_has_ended(node, command, script):
    build_package(node, {"postinst": script})
    node.call("sh", "-c", command)
    assert "blocked/%n" in node.shell("cat /run/systemd/system/db.service.d/*")
    node.shell(IS_BLOCKED, code=1)


def test_second_dpkg_does_not_end_the_block_of_the_first(node):
    second = "env -u DPKG_FRONTEND_LOCKED dpkg --configure -a || :"
    build_package(node, {"postinst": f"{second}; {IS_BLOCKED}"})
    node.shell("dpkg -i /run/shop.deb")
    node.shell(IS_BLOCKED, code=1)
