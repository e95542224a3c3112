"""Install an OS update that breaks a server which pulls in a daemon, on two nodes and a witness.

The faster test is tests/protocol/test_outage_table.py, whose model of systemd this one checks.
"""

import time

import pytest

from deploy.lab import LAB_STATE_DIR
from tests.lab.support.marks import with_no_lab
from tests.lab.support.os_updates import (
    DOES_NOT_START,
    offer_service_update,
    read_package_version,
    read_patch_steps,
)
from tests.lab.support.service_lab import copy_service, run_slow_command

pytestmark = pytest.mark.long

CLUSTER_OPTION = f"--cluster={LAB_STATE_DIR}"
EXTRA_FILES = (
    '"/etc/systemd/system/cache.service" = "cache.unit", '
    '"/etc/systemd/system/redis-server.service.d/cache.conf" = "cache.conf", '
)


@with_no_lab
def test_bad_update_is_over_long_before_start_seconds(tmp_path):
    lab = copy_service("redis", tmp_path)
    lab.edit("disk_gib = 4", "disk_gib = 4\nstart_seconds = 300")
    lab.edit("files = { ", f"files = {{ {EXTRA_FILES}")
    lab.config.with_name("cache.unit").write_text("[Service]\nExecStart=/bin/sleep infinity\n")
    lab.config.with_name("cache.conf").write_text("[Unit]\nRequires=cache.service\n")
    with lab.run():
        run_slow_command("drain", "node3", CLUSTER_OPTION)
        lab.store("node1", "first")
        offer_service_update(lab, "redis-server", "+bad", {"redis-server": DOES_NOT_START})
        run_slow_command("patch", CLUSTER_OPTION)

        def has_handed_over():
            read_patch_steps(lab)  # This powers on the nodes that have shut down to reboot.
            return not lab.get_active_nodes()

        lab.wait_for("the trial on node2", has_handed_over, 900)
        began_at = time.monotonic()
        lab.wait_for("clients served again", lab.get_active_nodes, 45)
        print(f"No node was active for {time.monotonic() - began_at:.0f} s.")
        lab.wait_for("a failed trial", lambda: read_patch_steps(lab)["node1"] == "failed")
        assert lab.get_active_nodes() == {"node1"}
        assert lab.load("node1") == {"first"}
        assert read_package_version(lab, "node2", "redis-server").endswith("+bad")
