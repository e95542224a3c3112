"""A unit in `Upholds=` runs on the active node only. The test watches processes.

tests/agent/test_jobs.py and tests/agent/scripts/test_generator.py have the quick tests.
"""

import pytest

from tests.lab.support.cluster import list_test_suites
from tests.lab.support.disk_lab import SLOW_SECONDS, run_script, succeeds
from tests.lab.support.marks import with_no_lab
from tests.lab.support.service_lab import ServiceLab, run_slow_command
from tests.lab.test_escaping_processes import find_daemons
from tests.lab.test_many_units import CLUSTER
from tests.support.builds import write_tree

DAEMON = "[Service]\nExecStart=/bin/bash -c 'exec -a daemon-%N sleep 9999'\n"
SHIPPED = {
    "upheld.service": f"[Unit]\nUpholds=nested.service\n{DAEMON}",
    "nested.service": DAEMON,
    "linked.service": DAEMON,
    "tick.timer": "[Timer]\nOnCalendar=yearly\n",
    "tick.service": "[Service]\nType=oneshot\nExecStart=true\n",
    "monitor.service": "[Unit]\nUpholds=common.service\n"
    f"{DAEMON}[Install]\nWantedBy=multi-user.target\n",
    "common.service": DAEMON,
}
FILES = {
    "web.service": "[Unit]\nUpholds=upheld.service tick.timer\nWants=common.service\n"
    "[Service]\nStateDirectory=web\nExecStart=/usr/bin/python3 -m http.server -d /usr/share 8080\n",
    "setup.sh": """#!/bin/sh -e
mkdir -p /etc/systemd/system/web.service.upholds
ln -sf ../linked.service /etc/systemd/system/web.service.upholds
systemctl daemon-reload
systemctl enable --now monitor.service
""",
    "cluster.toml": 'ports = ["8080"]\nsetup = ["setup.sh"]\ndisk_gib = 4\n[service]\n'
    + 'units = ["web"]\ndirectories = ["/var/lib/web"]\n[service.files]\n'
    + "".join(f'"/etc/systemd/system/{name}" = "{name}"\n' for name in SHIPPED),
}
ON_EVERY_NODE = {"monitor", "common"}


def assert_workers_run_only_on(lab, active):
    version = int(lab.shell("node1", "systemctl", "--version").split()[1])
    # Older versions of systemd ignore a directory such as web.service.upholds.
    workers = {"upheld", "nested"} | ({"linked"} if version >= 254 else set())
    for node in lab.nodes.keys() - {active}:
        run_script(lab, node, f"systemctl start {' '.join(workers)}")
        assert find_daemons(lab, node).keys() == ON_EVERY_NODE, node
    if active:
        expected = workers | ON_EVERY_NODE
        lab.wait_for("the workers", lambda: find_daemons(lab, active).keys() == expected)


@pytest.mark.long
@with_no_lab
@pytest.mark.sample(None)
@pytest.mark.parametrize("suite", list_test_suites())
def test_upheld_units_run_on_the_active_node_only(tmp_path, suite):
    write_tree(tmp_path, FILES | SHIPPED)
    with ServiceLab(tmp_path, suite).run() as lab:
        assert_workers_run_only_on(lab, "node1")
        run_script(lab, "node1", "systemctl stop nested")  # systemd brings it back.
        assert_workers_run_only_on(lab, "node1")

        # The timer cannot be paused, which must not hold up the move.
        run_slow_command("switchover", "--to", "node2", CLUSTER)
        lab.wait_until_active("node2")
        assert_workers_run_only_on(lab, "node2")

        run_slow_command("stop", CLUSTER)
        assert find_daemons(lab, "node2").keys() == ON_EVERY_NODE
        run_slow_command("start", CLUSTER)
        assert_workers_run_only_on(lab, "node2")

        run_script(lab, "node2", "systemctl kill --signal=STOP loader.service")
        active = lab.wait_until_active("node1", "node3")
        assert_workers_run_only_on(lab, active)
        run_script(lab, "node2", "systemctl kill --signal=CONT loader.service || :")

        # disk.py restarts every unit that may have seen the local copy of a shared directory.
        list_ids = "pgrep -f '^daemon-(upheld|nested)'"
        old_ids = set(run_script(lab, active, list_ids).split())
        run_script(lab, active, "cd /var/lib; echo kept > web/page; umount -l web; umount -l web")
        is_back = "grep kept /var/lib/web/page && systemctl is-active web"
        lab.wait_for("the directory", lambda: succeeds(lab, active, is_back), SLOW_SECONDS)
        assert_workers_run_only_on(lab, active)
        assert old_ids.isdisjoint(run_script(lab, active, list_ids).split())
        lab.wait_for("a warning", lambda: "disk_local_copy_exposed" in lab.list_warning_codes())
