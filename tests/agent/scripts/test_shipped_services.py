"""Test which units in `files` the installer makes a part of the service.

tests/lab/test_shipped_units.py has the cases that need a real systemd.
"""

import os

import pytest

from agent.util.paths import SHIPPED_UNITS_PATH
from tests.agent.support.disk_nodes import boot_disk_nodes
from tests.agent.support.installer_node import InstallerNode

pytestmark = [pytest.mark.slow, pytest.mark.skipif(os.getuid() != 0, reason="needs root to mount")]

OF_SERVICE = {
    "worker.service": "Wants=helper.service\n",
    "helper.service": "WantedBy=worker.service\n",
    "task@.service": "",
    "job.service": "",
}
OTHERS = {
    "job.timer": "",
    "enabled.service": "Requires=needed.service\n",
    "needed.service": "",
    "triggered.service": "TriggeredBy=backup.timer\n",
    "handler.service": "",
    "bus.service": "BusName=org.example.Shop\n",
    "plugged.service": "",
    "replacing.service": "",
    "running.service": "ActiveState=active\n",
}


def test_shipped_services_are_listed_unless_something_outside_starts_them(tmp_path):
    units = OF_SERVICE | OTHERS
    entries = "".join(f'"/etc/systemd/system/{name}" = "{name}"\n' for name in units)
    files = {name: f"[Unit]\n{text}" for name, text in units.items()}
    files["shop.service"] = "OnFailure=handler.service\n"
    with boot_disk_nodes(tmp_path) as (first, _):
        node = InstallerNode(first, tmp_path)
        node.shell("rm -r /var/lib/mysql /var/lib/redis")
        node.write("/etc/systemd/system/task@any-instance.service")  # The fake has no templates.
        node.write("/etc/systemd/system/sleep.target.wants/enabled.service")
        node.write("/etc/udev/rules.d/90-key.rules", 'ENV{SYSTEMD_WANTS}+="plugged.service"\n')
        node.write("/var/lib/dpkg/info/vendor.list", "/usr/lib/systemd/system/replacing.service\n")
        node.install(f'units = ["shop"]\n[service.files]\n{entries}', files)
        assert node.read(SHIPPED_UNITS_PATH).split() == sorted(OF_SERVICE)
        # Only a stop before the setup script can show whether that script starts the unit.
        assert "stop -- running.service\n" in node.read("/run/systemctl-calls")

        node.install('units = ["shop"]')
        assert not node.get_path(SHIPPED_UNITS_PATH).exists()
