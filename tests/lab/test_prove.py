"""`azure prove` from end to end, against a fake resource manager whose VMs really boot.

tests/azure/test_prove*.py have the tests that need no nodes.
"""

import json
import os
import re
import signal
import subprocess
import time
from contextlib import contextmanager
from unittest.mock import patch

import pytest

pytest.importorskip("azure.mgmt.network", reason="needs the packages of the extra `azure`")

from deploy.lab import cloud_services, container, network, node, rootfs
from deploy.lab.lab_disk import SHARED_DIR
from deploy.prove import failover_checks, node_checks
from deploy.prove.checks import CREATION_CHECK, DELETION_CHECK
from deploy.prove.failover_checks import wait_until_served
from deploy.prove.report import VERDICT_DIFFERENT, VERDICT_EXPECTED, VERDICT_SKIPPED
from deploy.util.checkout import CHECKOUT_DIR
from tests.azure.support.fake_azure.azure import SUBSCRIPTION
from tests.azure.support.fake_azure.operator import Operator, wait_for_outcome
from tests.azure.support.prove import find_row, init_mariadb, plan_runner, verdict
from tests.lab.support.booting_azure import open_booting_azure
from tests.lab.support.marks import NO_LAB
from tests.support.packaging import build_wheel, install_package

pytestmark = [
    pytest.mark.lab,
    pytest.mark.long,
    pytest.mark.parametrize("machine", [NO_LAB], indirect=True),
]

PROVE_TIMEOUT_SECONDS = 1200
NO_DISK = "The shared disk is not attached"
"""These nodes are containers that share a directory. test_disk.py covers a real disk."""

ADD_ADMIN_SCRIPT = """
useradd --create-home --password '*' --non-unique --uid 0 "$1"
mkdir "/home/$1/.ssh"
echo "$2" > "/home/$1/.ssh/authorized_keys"
"""
"""Azure creates this user at the first boot. It is root here, because lab nodes have no sudo."""


@pytest.fixture(scope="module", params=[8001, 80], ids="{}-port".format)
def booting_operator(request, machine, azures_address, certificate, tmp_path_factory):
    """Yield an operator who has run `init mariadb`, and whose fake Azure boots its VMs."""
    del machine
    url = f"https://127.0.0.1:{azures_address.server_port}"
    with open_booting_azure(url, cluster_port=request.param) as azure:
        azures_address.azure = azure
        operator = Operator(azure, tmp_path_factory.mktemp("operator"), certificate[0])
        init_mariadb(operator, cluster_port=request.param)
        yield operator


@pytest.fixture(scope="module")
def runner(booting_operator):
    """Yield a check runner for a serving cluster that this process has created."""
    with patch.dict(os.environ, booting_operator.environment):
        check_runner = plan_runner(booting_operator)
        assert verdict(check_runner, CREATION_CHECK) == VERDICT_EXPECTED
        yield check_runner
        assert verdict(check_runner, DELETION_CHECK) == VERDICT_EXPECTED


def test_prove_command_finds_no_deviation_when_azure_behaves_correctly(booting_operator, tmp_path):
    """An Owner without the storage role runs the installed command."""
    booting_operator.azure.allowed_data_actions = ()
    booting_operator.azure.role_seconds = 3
    wheel, _ = build_wheel(tmp_path)
    program = install_package(wheel, tmp_path / "environment")
    output = tmp_path / "output"
    with output.open("w") as file:
        process = subprocess.run(
            [program, *booting_operator.build_arguments("prove", "--page", "page.html")],
            input=b"y\n",
            stdout=file,
            stderr=file,
            cwd=booting_operator.folder,
            env=booting_operator.environment | {"PYTHONPATH": ""},
            timeout=PROVE_TIMEOUT_SECONDS,
            check=False,
        )
    assert process.returncode == 1, output.read_text()
    assert not [*booting_operator.state.parent.glob("prove-*")]
    assert booting_operator.azure.snapshot()["groups"] == {}
    raw = (booting_operator.folder / "page.json").read_text()
    rows = {row["question"]: row for row in json.loads(raw)["checks"]}
    disk, runs = (
        rows.pop(find_row(function).question)
        for function in (node_checks.check_disk_fencing, node_checks.check_run_delays)
    )
    assert {row["verdict"] for row in rows.values()} == {VERDICT_EXPECTED}, output.read_text()
    assert NO_DISK in disk["came"]
    assert runs["raw"]["node1"], "only presence is checked: the delays depend on the host"
    text = (booting_operator.folder / "page.html").read_text() + raw
    assert SUBSCRIPTION not in text
    assert re.findall(r"\d+\.\d+\.\d+\.\d+", text) == []
    print(output.read_text())


@pytest.mark.sample(1)
def test_signal_during_power_loss_deletes_cluster_without_restoring_it(booting_operator):
    azure = booting_operator.azure
    later_paths = []

    def terminate_at_power_off(request):
        if request.path.endswith("/powerOff"):
            azure.gate = lambda later: later_paths.append(later.path)
            os.kill(process.pid, signal.SIGTERM)

    with patch_azure(azure, gate=terminate_at_power_off, role_at=0):
        process, output = booting_operator.start("prove", "--yes", "--page", "stopped.html")
        process.join(PROVE_TIMEOUT_SECONDS)
        outcome = wait_for_outcome(process, output)
    assert outcome.code == 1, outcome.output
    assert azure.snapshot()["groups"] == {}
    assert not [path for path in later_paths if path.endswith("/start")]
    *_, crash, deletion = json.loads((output.parent / "stopped.json").read_text())["checks"]
    assert crash["question"] == find_row(failover_checks.check_crash_failover).question
    assert (crash["verdict"], deletion["verdict"]) == (VERDICT_SKIPPED, VERDICT_EXPECTED)


# ---- Each check detects the fault that it is meant for


def test_prove_command_detects_lost_value_and_saves_logs(runner, booting_operator):
    azure = booting_operator.azure
    assert verdict(runner, find_row(node_checks.check_cluster_serves)) == VERDICT_EXPECTED

    def lose_value(request):
        if request.path.endswith("/powerOff"):
            (values,) = SHARED_DIR.rglob("values")
            values.write_text("".join(values.read_text().splitlines(keepends=True)[:-1]))

    with patch_azure(azure, gate=lose_value):
        verdict(runner, find_row(failover_checks.check_crash_failover))
    assert verdict(runner, find_row(node_checks.check_flushed_value)) == VERDICT_DIFFERENT
    assert runner.results[-1].raw["found"] is not None

    profile = azure.get_resource("virtualMachines", "node2")["properties"]["osProfile"]
    (key,) = profile["linuxConfiguration"]["ssh"]["publicKeys"]
    argv = ["sh", "-ec", ADD_ADMIN_SCRIPT, "sh", profile["adminUsername"], key["keyData"]]
    subprocess.run(node.build_exec_command(azure.lab.get_node("node2"), argv), check=True)
    runner.save_logs_after_failure()
    logs = runner.logs_file.read_text()
    assert re.search("Cloud-init .* finished", logs), logs[:2000]
    assert re.search("node2 systemd.* install.service", logs)
    assert "Permission denied (publickey" in logs  # The other nodes have no such user.


@contextmanager
def patch_load_balancer(azure, change):
    """Apply `change` to the load balancer's configuration within the block."""
    render = cloud_services.render_haproxy_config
    plan = azure.lab.plan
    lower = rootfs.get_cache_path(azure.lab.suite)
    balancer = container.Container("load-balancer", network.FABRIC_NAMESPACE)
    container.stop_container(balancer)
    with patch.object(cloud_services, "render_haproxy_config", lambda plan: change(render(plan))):
        cloud_services.start_services(CHECKOUT_DIR, plan, lower)
    try:
        time.sleep(6)  # Let it probe every node once.
        yield
    finally:
        container.stop_container(balancer)
        cloud_services.start_services(CHECKOUT_DIR, plan, lower)
        time.sleep(6)


def delay_probe_failure(text):
    return re.sub(r"fall \d+", "fall 9", text)


def cut_connections_on_failure(text):
    return text.replace(" check port ", " on-marked-down shutdown-sessions check port ")


def forward_to_all_when_down(text):
    """Imitate AllProbedUp: while no probe succeeds, forward connections to all nodes."""
    servers = re.findall(r"    server (\S+ \S+) source", text)
    others = "".join(f"    server any-{server} backup\n" for server in servers)
    return text.replace("\nbackend nodes\n", f"\nbackend nodes\n    option allbackups\n{others}")


@contextmanager
def patch_azure(azure, **values):
    """Set attributes of the fake Azure within the block."""
    with patch.multiple(azure, **values):
        yield


FAULTS = {
    "a load balancer that follows late": (
        [failover_checks.check_switchover],
        lambda azure: patch_load_balancer(azure, delay_probe_failure),
    ),
    "a load balancer that cuts connections": (
        [failover_checks.check_switchover, failover_checks.check_persistent_connection],
        lambda azure: patch_load_balancer(azure, cut_connections_on_failure),
    ),
    "a load balancer that leads to passive nodes": (
        [failover_checks.check_crash_failover],
        lambda azure: patch_load_balancer(azure, forward_to_all_when_down),
    ),
    "power that is not cut": (
        [failover_checks.check_crash_failover],
        lambda azure: patch_azure(azure, cuts_power=False),
    ),
    "a web site that serves old files": (
        [failover_checks.check_order_change],
        lambda azure: patch_azure(azure, serves_uploads=False),
    ),
}
"""For each fault, the checks to run in order, of which the last must fail, and its injector."""


@pytest.mark.parametrize("fault", FAULTS)
@pytest.mark.sample(2)
def test_prove_command_detects_each_injected_azure_fault(runner, booting_operator, fault):
    assert wait_until_served(runner.cluster, "node1").verdict == "served"
    functions, inject = FAULTS[fault]
    with inject(booting_operator.azure):
        verdicts = [verdict(runner, find_row(function)) for function in functions]
    assert verdicts == [VERDICT_EXPECTED] * (len(functions) - 1) + [VERDICT_DIFFERENT], (
        runner.results[-1]
    )
    assert runner.results[-1].raw, "the check failed without recording any evidence"
