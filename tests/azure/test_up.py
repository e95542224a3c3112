"""Tests of what `azure up` creates, run as a process against the fake of Azure."""

import json
import math
import stat
import time
from collections import Counter

import requests

from deploy.cloud_init import render_user_data
from deploy.cluster.settings import Settings
from deploy.release.edit import build_agent
from deploy.release.site_releases import load_cached_release
from tests.azure.support.fake_azure.azure import SUBSCRIPTION
from tests.azure.support.fake_azure.operator import NAME
from tests.azure.support.helpers import (
    create_cluster,
    decode_custom_data,
    list_mutations,
    run_up,
    take_snapshot,
)


def test_deployment_creates_all_expected_azure_resources(operator):
    operator.run("up", "--yes").expect_success()
    azure = operator.azure
    assert Counter(body["type"].split("/")[1] for body in azure.resources.values()) == {
        "virtualNetworks": 1,
        "publicIPAddresses": 4,
        "networkSecurityGroups": 3,
        "loadBalancers": 1,
        "networkInterfaces": 3,
        "virtualMachines": 3,
        "disks": 3,  # Azure creates one OS disk per VM.
        "storageAccounts": 1,
    }
    probe = azure.get_resource("loadBalancers", "loadBalancer")["properties"]["probes"][0][
        "properties"
    ]
    assert probe["requestPath"] == "/probe.html"
    assert probe["intervalInSeconds"] == 5
    assert probe["probeThreshold"] == 1
    assert probe["noHealthyBackendsBehavior"] == "AllProbedDown"
    (account,) = azure.accounts
    properties = azure.get_resource("storageAccounts", account)["properties"]
    assert properties["allowSharedKeyAccess"] is False
    subnet = azure.get_resource("virtualNetworks", "network")["properties"]["subnets"][0]
    assert subnet["properties"]["defaultOutboundAccess"] is False
    zones = [azure.get_resource("virtualMachines", f"node{i}")["zones"] for i in (1, 2, 3)]
    assert zones == [["1"], ["2"], ["3"]]
    for name in ("node1", "node2", "node3"):
        assert azure.get_resource("virtualMachines", name).get("identity") is None
    assert azure.get_resource("publicIPAddresses", "loadBalancerPublicIp")["zones"] == [
        "1",
        "2",
        "3",
    ]
    assert (
        azure.get_firewall_rules("node1")["AllowSshFromOperator"]["sourceAddressPrefix"]
        == "192.0.2.77/32"
    )


def test_deployment_saves_cluster_key_and_addresses_locally(operator):
    run_up(operator)
    key_file = operator.state / "cluster.key"
    assert stat.S_IMODE(key_file.stat().st_mode) == 0o600
    assert len(bytes.fromhex(key_file.read_text())) == 32
    nodes = operator.read_state("nodes_info")
    assert list(nodes) == ["node1", "node2", "node3"]
    address = operator.azure.get_resource("publicIPAddresses", "node2PublicIp")
    assert nodes["node2"] == {
        "ip_configuration_name": "default",
        "network_interface_id": operator.azure.get_resource("networkInterfaces", "node2-nic")["id"],
        "private_ip": "10.0.0.5",
        "public_ip": address["properties"]["ipAddress"],
    }
    endpoints = operator.read_state("endpoints")
    balancer = operator.azure.get_resource("publicIPAddresses", "loadBalancerPublicIp")
    assert endpoints["load_balancer"] == f"http://{balancer['properties']['ipAddress']}"
    served = {
        name: requests.get(
            f"{endpoints['web_site']}/bootstrap/{name}",
            verify=str(operator.certificate),
            timeout=60,
        ).content
        for name in ("loader.py", "nodes_info.json")
    }
    assert served["loader.py"] == build_agent()
    # The public copy equals the operator's file, except that it omits the subscription.
    private_copy = (operator.state / "nodes_info.json").read_text()
    assert f"/subscriptions/{SUBSCRIPTION}/" in private_copy
    assert served["nodes_info.json"].decode() == private_copy.replace(
        f"/subscriptions/{SUBSCRIPTION}/", "/"
    )


def test_public_files_do_not_contain_subscription_id(operator):
    create_cluster(operator)
    assert SUBSCRIPTION in (operator.state / "nodes_info.json").read_text()
    files = operator.azure.web_files
    by_up = dict(files)
    files.clear()
    operator.deploy("publish").expect_success()
    # Also publish to a web server's directory, as the lab does.
    nodes = operator.state / "nodes_info.json"
    directory = operator.folder / "site"
    operator.deploy("publish", "--to", str(directory), "--nodes-info", str(nodes))
    in_folder = {str(f): f.read_bytes() for f in directory.rglob("[!.]*") if f.is_file()}
    for served in (by_up, files, in_folder):
        assert len(served) >= 7
        for name, data in served.items():
            assert SUBSCRIPTION.encode() not in data, name


def test_vm_custom_data_is_the_generated_cloud_init_config(operator):
    settings = {
        "period_seconds": 10,
        "look_seconds": 5,
        "peer_address": "private",
        "pause_seconds": 8,
        "scheduled_events": False,
        "stop_seconds": 20,
        "unhealthy": "stop",
    }
    operator.write_settings(**settings)
    run_up(operator)
    assert operator.azure.get_custom_data("node3") == render_user_data(
        "node3",
        operator.read_state("nodes_info"),
        Settings(name=NAME, **settings),
        bootstrap_url=f"{operator.read_state('endpoints')['web_site']}/bootstrap",
        cluster_key=operator.key,
        allowed_signers=load_cached_release(operator.state).allowed_signers,
        setup={},
    )


def test_deployment_sends_no_redundant_azure_requests(operator):
    assert operator.run("up", "--yes").code == 0
    answered = Counter(
        (
            r.request.method,
            r.request.path,
            str(sorted(r.request.query.items())),
            r.request.data,
            r.answer,
        )
        for r in operator.azure.log.records
    )
    twice = {(method, path.lower()) for (method, path, *_), times in answered.items() if times > 1}
    # Only the group is read repeatedly, to detect a concurrent `up` before writing to it.
    assert twice == {("GET", f"/subscriptions/{SUBSCRIPTION}/resourcegroups/{NAME}")}


class ParallelismGate:
    """Hold back Azure's operations until all resources of their type have been requested.

    `timed_out` collects the resource types for which the remaining requests never came.
    """

    SECONDS = 20
    """How long to wait for the remaining requests."""

    def __init__(self, azure):
        azure.operation_seconds = math.inf
        azure.gate = self
        self.azure = azure
        self.started = Counter()
        self.timed_out = set()
        self.last = time.monotonic()

    def __call__(self, request):
        if request.method == "PUT":
            self.started[get_resource_type(request.path)] += 1
            self.last = time.monotonic()
        is_late = time.monotonic() - self.last > self.SECONDS
        for operation in [*self.azure.operations.values()]:
            kind = get_resource_type(operation.target)
            if not operation.ended and (
                is_late or self.started[kind] >= EXPECTED_COUNTS.get(kind, 1)
            ):
                operation.done_at = 0
                if is_late:
                    self.timed_out.add(kind)


EXPECTED_COUNTS = {"publicIPAddresses": 4, "networkSecurityGroups": 3, "virtualMachines": 3}


def get_resource_type(path):
    return path.split("/")[-2]


def test_deployment_creates_resources_of_same_type_in_parallel(operator):
    gate = ParallelismGate(operator.azure)
    operator.run("up", "--yes").expect_success()
    assert gate.timed_out == set()
    assert EXPECTED_COUNTS.items() <= gate.started.items()


def test_redeployment_recreates_deleted_vm_identically(operator):
    create_cluster(operator)
    before = take_snapshot(operator)
    operator.azure.remove_vm("node2")
    assert operator.run("plan").code == 3
    operator.run("up", "--yes").expect_success()
    assert [request.path.split("/")[-1] for request in list_mutations(operator.azure)] == ["node2"]
    assert take_snapshot(operator) == before


def test_cluster_key_is_sent_only_in_vm_custom_data(operator):
    outcomes = [
        operator.run(command, *more) for command, *more in (("up", "--yes"), ("up",), ("plan",))
    ]
    key = operator.key
    assert all(outcome.code == 0 and key not in outcome.output for outcome in outcomes)
    for record in operator.azure.log.records:
        request = record.request
        data = request.data.decode(errors="replace")
        if request.method == "PUT" and "/virtualMachines/" in request.path:
            assert key in json.dumps(decode_custom_data(json.loads(data)))
        else:
            assert key not in f"{request.path}{request.query}{request.headers}{data}"
        assert key.encode() not in record.answer
