"""A unit in `Upholds=` runs on the active node only. The test watches processes.

tests/agent/test_jobs.py and tests/agent/scripts/test_generator.py have the quick tests.
"""

import pytest

from tests.lab.support.cluster import list_test_suites
from tests.lab.support.disk_lab import run_script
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
    "[Service]\nExecStart=/usr/bin/python3 -m http.server -d /usr/share 8080\n",
    "setup.sh": """#!/bin/sh -e
mkdir -p /etc/systemd/system/web.service.upholds
ln -sf ../linked.service /etc/systemd/system/web.service.upholds
systemctl daemon-reload
systemctl enable --now monitor.service
""",
    "cluster.toml": 'ports = ["8080"]\nsetup = ["setup.sh"]\n[service]\nunits = ["web"]\n'
    + "[service.files]\n"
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
