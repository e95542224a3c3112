"""A service in `files` runs on the active node only, whoever starts it. The test watches processes.

tests/agent/test_on_demand_units.py and tests/agent/scripts/test_shipped_services.py are quick.
"""

import pytest

from tests.lab.support.cluster import list_test_suites
from tests.lab.support.disk_lab import run_script
from tests.lab.support.job_warnings import wait_for_cycles
from tests.lab.support.marks import with_no_lab
from tests.lab.support.service_lab import ServiceLab, run_slow_command
from tests.lab.test_escaping_processes import find_daemons
from tests.lab.test_many_units import CLUSTER
from tests.support.builds import write_tree

DAEMON = "[Service]\nExecStart=/bin/bash -c 'exec -a daemon-%p sleep 9999'\n"
STUBBORN = DAEMON.replace("exec", 'test -e /run/stubborn && trap "" TERM; exec')
OF_SERVICE = {
    "started.service": DAEMON,
    "instance@.service": STUBBORN,
    "sliced.service": STUBBORN,
    "sliced.service.d/slice.conf": "[Service]\nSlice=own.slice\n",
    "grouped.service": DAEMON,
    "group.target": "[Unit]\nWants=grouped.service\n",
    "by-hand.service": f"[Unit]\nWants=helper.service\n{DAEMON}",
    "helper.service": DAEMON,
}
OF_NODE = {
    "monitor.service": f"[Unit]\nWants=needed.service\n{DAEMON}",
    "needed.service": DAEMON,
    "by-script.service": DAEMON,
    "once.service": "[Service]\nType=oneshot\nExecStart=true\n",
    "tick.timer": "[Timer]\nOnCalendar=yearly\n",
    "tick.service": DAEMON,
    "echo.socket": "[Socket]\nListenStream=127.0.0.1:7000\nAccept=yes\n",
    "echo@.service": DAEMON,
    "plugged@.service": DAEMON,
    "alarm@.service": DAEMON,
    "fstrim.service": DAEMON,  # This replaces a unit of util-linux.
}
SHIPPED = {f"/etc/systemd/system/{name}": text for name, text in (OF_SERVICE | OF_NODE).items()}
SHIPPED["/etc/udev/rules.d/90-key.rules"] = (
    'ATTR{idVendor}=="1050", ENV{SYSTEMD_WANTS}+="plugged@%k.service"\n'
)
FILES = {f"file-{number}": text for number, text in enumerate(SHIPPED.values())} | {
    "web.service": "[Unit]\nWants=group.target\nOnFailure=alarm@%n.service\n[Service]\n"
    "StateDirectory=web\nExecStart=/usr/bin/python3 -m http.server -d /usr/share 8080\n"
    "ExecStartPost=systemctl start --no-block started instance@1 sliced\n",
    "setup.sh": """#!/bin/sh -e
systemctl add-wants multi-user.target monitor.service tick.timer echo.socket
systemctl start monitor by-script once
""",
    "cluster.toml": 'ports = ["8080"]\nsetup = ["setup.sh"]\ndisk_gib = 4\nstop_seconds = 5\n'
    '[service]\nunits = ["web"]\ndirectories = ["/var/lib/web"]\n[service.files]\n'
    + "".join(f'"{path}" = "file-{number}"\n' for number, path in enumerate(SHIPPED)),
}
ON_EVERY_NODE = {"monitor", "needed", "by-script"}
WORKERS = {"started", "instance", "sliced", "grouped"}
START_ALL = "systemctl start started instance@2 sliced grouped by-hand helper"
# docs/protocol.md advises the slice for a unit that only BindsTo= ties to the service.
START_TRANSIENT = """systemd-run --slice=active.slice --property=BindsTo=web.service \
    bash -c 'trap "" TERM; exec -a daemon-transient sleep 9999'"""


def assert_workers_run_only_on(lab, active):
    for node in lab.nodes.keys() - {active}:
        assert find_daemons(lab, node).keys() == ON_EVERY_NODE, node
        run_script(lab, node, START_ALL)
        assert find_daemons(lab, node).keys() == ON_EVERY_NODE, node
    expected = WORKERS | ON_EVERY_NODE
    lab.wait_for("the workers", lambda: find_daemons(lab, active).keys() == expected)


def assert_units_of_node_start(lab, node):
    daemons = "tick echo@1 plugged@1 alarm@1 fstrim"
    run_script(lab, node, f"systemctl start {daemons}")
    expected = ON_EVERY_NODE | {"tick", "echo", "plugged", "alarm", "fstrim"}
    lab.wait_for("the node's units", lambda: find_daemons(lab, node).keys() == expected)
    run_script(lab, node, f"systemctl stop {daemons}")
    assert "of-cluster" not in run_script(lab, node, "systemctl cat once")


@pytest.mark.long
@with_no_lab
@pytest.mark.sample(None)
@pytest.mark.parametrize("suite", list_test_suites())
def test_shipped_services_run_on_the_active_node_only(tmp_path, suite):
    write_tree(tmp_path, FILES)
    with ServiceLab(tmp_path, suite).run() as lab:
        assert_workers_run_only_on(lab, "node1")
        assert_units_of_node_start(lab, "node2")
        assert not {"unit_failed", "unit_never_starts"} & set(lab.list_warning_codes())

        # Neither a failure nor a stop of such a unit concerns the role, or a later term.
        run_script(lab, "node1", "systemctl start by-hand instance@3; systemctl stop started")
        run_script(lab, "node1", "sleep 1; systemctl kill --signal=KILL by-hand instance@3")
        lab.wait_for("a warning", lambda: "unit_failed" in lab.list_warning_codes())
        wait_for_cycles(lab)
        assert lab.get_active_nodes() == {"node1"}
        assert "helper" in find_daemons(lab, "node1")

        for node in ("node2", "node1"):
            run_slow_command("switchover", "--to", node, CLUSTER)
            lab.wait_until_active(node)
            assert_workers_run_only_on(lab, node)
        lab.wait_for("no warning", lambda: "unit_failed" not in lab.list_warning_codes("node1"))

        run_slow_command("stop", CLUSTER)
        assert find_daemons(lab, "node1").keys() == ON_EVERY_NODE
        run_slow_command("start", CLUSTER)
        assert_workers_run_only_on(lab, "node1")

        # The hung agent cannot learn of the units that start now.
        run_script(lab, "node1", "touch /run/stubborn; systemctl restart sliced")
        hang = "systemctl kill --signal=STOP loader.service"
        run_script(lab, "node1", f"{hang}; {START_TRANSIENT}; {START_ALL}; pgrep -f ^daemon-trans")
        active = lab.wait_until_active("node2", "node3")
        assert_workers_run_only_on(lab, active)
        run_script(lab, "node1", "systemctl kill --signal=CONT loader.service || :")
