"""New VMs serve the old data after the steps of docs/replace-node.md for two or all lost VMs.

The nodes are containers, so their disk has no reservation. tests/azure/test_lost_vms.py checks the
resources on Azure without nodes.
"""

import signal

import pytest

pytest.importorskip("azure.mgmt.network", reason="needs the packages of the extra `azure`")

from deploy.lab import node as lab_node
from deploy.lab.lab_mounts import unmount_and_remove
from deploy.lab.lab_record import require_lab
from tests.azure.support.fake_azure.operator import Operator
from tests.azure.support.helpers import run_up
from tests.azure.support.lost_vms import replace_vms
from tests.lab import test_stop_and_start
from tests.lab.support.booting_azure import open_booting_azure
from tests.lab.support.cluster import boot_lock
from tests.lab.support.defaults import CLUSTER_PORT
from tests.lab.support.disk_lab import SLOW_SECONDS, run_script
from tests.lab.support.marks import with_no_lab
from tests.lab.support.service_lab import ServiceLab, run_slow_command, start_command
from tests.lab.test_stop_and_start import read_starts, stop

pytestmark = pytest.mark.long

project = test_stop_and_start.project

APP_UNIT = """\
[Service]
WorkingDirectory=/var/lib/app
ExecStartPre=/bin/sh -c 'echo {version} >> starts'
ExecStart=/usr/bin/python3 -m http.server 8080
"""
SERVICE = {"units": ["app"], "directories": ["/var/lib/app"], "check": "http://localhost:8080/"}


def wait_for_server(lab):
    """Wait until one node serves and all nodes report, and return the name of the first."""

    def is_complete():
        return len(lab.get_active_nodes()) == 1 and all(map(lab.fetch_status, lab.nodes))

    lab.wait_for("an active node and two standbys", is_complete, SLOW_SECONDS)
    return lab.wait_until_active(*lab.nodes)


def lose_and_replace(lab, operator, names):
    """Assert that the data outlives the named VMs, and that the new term can take the disk."""
    active = wait_for_server(lab)
    term = lab.fetch_status(active)["term"]
    row = "-".join(names)
    run_script(lab, active, f"echo {row} >> /var/lib/app/rows; sync")
    lab.power_off(*names)
    lab.wait_for("no active node", lambda: not lab.get_active_nodes())
    with boot_lock():
        replace_vms(operator, names)
    active = wait_for_server(lab)
    assert row in run_script(lab, active, "cat /var/lib/app/rows").split()
    # A real disk refuses a node whose term is lower than that of the reservation.
    assert lab.fetch_status(active)["term"] > term
    return active


@with_no_lab
def test_new_vms_run_the_present_files_on_the_old_data(azures_address, certificate, tmp_path):
    url = f"https://127.0.0.1:{azures_address.server_port}"
    with open_booting_azure(url, cluster_port=CLUSTER_PORT) as azure:
        azures_address.azure = azure
        operator = Operator(azure, tmp_path, certificate[0])
        operator.write_settings(
            ports=["8080"], cluster_port=CLUSTER_PORT, disk_gib=4, service=SERVICE
        )
        (tmp_path / "app.service").write_text(APP_UNIT.format(version="first"))
        with boot_lock():
            run_up(operator)
        lab = ServiceLab(tmp_path)
        lab.start_sampling()
        try:
            active = lose_and_replace(lab, operator, ["node1", "node2"])
            earlier_starts = read_starts(lab, active)
            (tmp_path / "app.service").write_text(APP_UNIT.format(version="second"))
            active = lose_and_replace(lab, operator, ["node1", "node2", "node3"])
            assert set(read_starts(lab, active)[len(earlier_starts) :]) == {"second"}
        finally:
            lab.stop_sampling()
        lab.assert_never_two()


def interrupt_stop_without_majority():
    """Run `stop`, and press Ctrl-C at the message that the manual names."""
    with start_command("stop") as process:
        has_waited = any("is not active yet" in line for line in process.stdout)
        process.send_signal(signal.SIGINT)
        print(process.communicate()[0])
    assert has_waited


@with_no_lab
def test_service_stays_stopped_when_two_vms_are_replaced_during_a_stop(project):
    """`lab up` stands in for `azure up`, because `stop` has to log in to the nodes."""
    with ServiceLab(project).run() as lab:
        assert stop() == "node1"
        starts = read_starts(lab, "node1")
        for name in ("node1", "node2"):
            lab.power_off(name)
            unmount_and_remove(lab_node.get_container(require_lab().get_node(name)).directory)
        interrupt_stop_without_majority()
        with boot_lock():
            run_slow_command("lab", "up", code=1)  # It fails whenever no client is served.
        lab.wait_for("all nodes report", lambda: all(map(lab.fetch_status, lab.nodes)))
        assert stop() == "node3"
        assert read_starts(lab, "node3") == starts
        run_slow_command("start")
        assert len(read_starts(lab, wait_for_server(lab))) > len(starts)
        assert not any(lab.fetch_status(name)["drained"] for name in lab.nodes)
