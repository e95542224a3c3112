"""`azure up`, `plan` and `down`, as processes, against a strict fake of Azure on loopback."""

import json
import math
import stat
import time
from collections import Counter

import requests

from deploy.cloud_init import render_user_data
from deploy.cluster.settings import Settings
from deploy.release.edit import build_agent
from deploy.release.publish import load_cached_release
from tests.azure.support.fake_azure.azure import SUBSCRIPTION
from tests.azure.support.fake_azure.operator import NAME
from tests.azure.support.helpers import create_cluster, decoded, made, mutations, snapshot

# ---------------------------------------------------------------- up


def test_up_creates_the_cluster_of_the_plan(operator):
    operator.run("up", "--yes").done()
    azure = operator.azure
    assert Counter(body["type"].split("/")[1] for body in azure.resources.values()) == {
        "virtualNetworks": 1,
        "publicIPAddresses": 4,
        "networkSecurityGroups": 3,
        "loadBalancers": 1,
        "networkInterfaces": 3,
        "virtualMachines": 3,
        "disks": 3,  # Azure makes them with the machines
        "storageAccounts": 1,
    }
    probe = azure.body_of("loadBalancers", "loadBalancer")["properties"]["probes"][0]["properties"]
    assert probe["requestPath"] == "/probe.html"
    assert (probe["intervalInSeconds"], probe["probeThreshold"]) == (5, 1)
    assert probe["noHealthyBackendsBehavior"] == "AllProbedDown"
    (account,) = azure.accounts
    properties = azure.body_of("storageAccounts", account)["properties"]
    assert properties["allowSharedKeyAccess"] is False
    subnet = azure.body_of("virtualNetworks", "network")["properties"]["subnets"][0]
    assert subnet["properties"]["defaultOutboundAccess"] is False
    zones = [azure.body_of("virtualMachines", f"node{i}")["zones"] for i in (1, 2, 3)]
    assert zones == [["1"], ["2"], ["3"]]
    assert azure.body_of("publicIPAddresses", "loadBalancerPublicIp")["zones"] == ["1", "2", "3"]
    assert azure.rules_of("node1")["AllowSshFromOperator"]["sourceAddressPrefix"] == "192.0.2.77/32"


def test_up_leaves_what_status_needs_and_the_web_site_serves_the_agent(operator):
    made(operator)
    key_file = operator.state / "cluster.key"
    assert stat.S_IMODE(key_file.stat().st_mode) == 0o600
    assert len(bytes.fromhex(key_file.read_text())) == 32
    nodes = operator.read_state("nodes_info")
    assert list(nodes) == ["node1", "node2", "node3"]
    address = operator.azure.body_of("publicIPAddresses", "node2PublicIp")
    assert nodes["node2"] == {
        "ip_configuration_name": "default",
        "network_interface_id": operator.azure.body_of("networkInterfaces", "node2-nic")["id"],
        "private_ip": "10.0.0.5",
        "public_ip": address["properties"]["ipAddress"],
    }
    endpoints = operator.read_state("endpoints")
    balancer = operator.azure.body_of("publicIPAddresses", "loadBalancerPublicIp")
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
    # Anybody may read it: it names the nodes as the operator's file does, but no subscription.
    own = (operator.state / "nodes_info.json").read_text()
    assert f"/subscriptions/{SUBSCRIPTION}/" in own
    assert served["nodes_info.json"].decode() == own.replace(f"/subscriptions/{SUBSCRIPTION}/", "/")


def test_nothing_that_everybody_may_read_names_the_subscription(operator):
    create_cluster(operator)
    assert SUBSCRIPTION in (operator.state / "nodes_info.json").read_text()
    files = operator.azure.web_files
    by_up = dict(files)
    files.clear()
    operator.deploy("publish").done()
    # A web server's folder, as the lab's is.
    nodes, folder = operator.state / "nodes_info.json", operator.folder / "site"
    operator.deploy("publish", "--to", str(folder), "--nodes-info", str(nodes))
    in_folder = {str(f): f.read_bytes() for f in folder.rglob("[!.]*") if f.is_file()}
    for served in (by_up, files, in_folder):
        assert len(served) >= 7
        for name, data in served.items():
            assert SUBSCRIPTION.encode() not in data, name


def test_a_vm_boots_with_exactly_the_document_that_user_data_prints(operator):
    settings = {
        **{"period_seconds": 10, "look_seconds": 5, "peer_address": "private"},
        **{"pause_seconds": 8, "scheduled_events": False, "stop_seconds": 20, "unhealthy": "stop"},
    }
    operator.settings(**settings)
    made(operator)
    assert operator.azure.custom_data("node3") == render_user_data(
        "node3",
        operator.read_state("nodes_info"),
        Settings(name=NAME, **settings),
        bootstrap_url=f"{operator.read_state('endpoints')['web_site']}/bootstrap",
        cluster_key=operator.key,
        allowed_signers=load_cached_release(operator.state).allowed_signers,
        setup={},
    )


def test_up_makes_no_request_twice_that_azure_would_answer_the_same(operator):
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
    # But for the group: no other `up` took it before it is written, and before each machine.
    assert twice == {("GET", f"/subscriptions/{SUBSCRIPTION}/resourcegroups/{NAME}")}


class Together:
    """Lets Azure end nothing of a kind before all of it is begun; notes what waited alone."""

    SECONDS = 20
    """Longest wait for the others; in vain where one is only begun when another is done."""

    def __init__(self, azure):
        azure.operation_seconds, azure.gate, self.azure = math.inf, self, azure
        self.begun = Counter()
        self.alone = set()
        self.last = time.monotonic()

    def __call__(self, request):
        if request.method == "PUT":
            self.begun[kind_of(request.path)] += 1
            self.last = time.monotonic()
        is_late = time.monotonic() - self.last > self.SECONDS
        for operation in [*self.azure.operations.values()]:
            kind = kind_of(operation.target)
            if not operation.ended and (is_late or self.begun[kind] >= COUNTS.get(kind, 1)):
                operation.done_at = 0
                self.alone |= {kind} if is_late else set()


COUNTS = {"publicIPAddresses": 4, "networkSecurityGroups": 3, "virtualMachines": 3}


def kind_of(path):
    return path.split("/")[-2]


def test_up_begins_with_all_resources_of_a_kind_before_it_waits_for_one(operator):
    together = Together(operator.azure)
    operator.run("up", "--yes").done()
    assert together.alone == set()
    assert COUNTS.items() <= together.begun.items()


def test_up_brings_a_lost_vm_back_with_its_name_address_and_place(operator):
    create_cluster(operator)
    before = snapshot(operator)
    operator.azure.lose("node2")
    assert operator.run("plan").code == 3
    operator.run("up", "--yes").done()
    assert [request.path.split("/")[-1] for request in mutations(operator.azure)] == ["node2"]
    assert snapshot(operator) == before


def test_the_key_is_in_the_custom_data_and_nowhere_else(operator):
    outcomes = [operator.run(verb, *more) for verb, *more in (("up", "--yes"), ("up",), ("plan",))]
    key = operator.key
    assert all(outcome.code == 0 and key not in outcome.output for outcome in outcomes)
    for record in operator.azure.log.records:
        request = record.request
        data = request.data.decode(errors="replace")
        if request.method == "PUT" and "/virtualMachines/" in request.path:
            assert key in json.dumps(decoded(json.loads(data)))
        else:
            assert key not in f"{request.path}{request.query}{request.headers}{data}"
        assert key.encode() not in record.answer
