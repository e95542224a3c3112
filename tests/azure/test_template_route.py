"""Follow docs/pipeline.md to deploy a template, with only the roles that the page gives."""

import json
from functools import partial

import pytest

from tests.azure.support.fake_azure.azure import SUBSCRIPTION
from tests.azure.support.fake_azure.model import Fault
from tests.azure.support.helpers import send_request
from tests.azure.support.hints import build_endpoint_options
from tests.support.builds import add_large_build, assert_node_installs
from tests.support.routes import (
    CLUSTER,
    add_operator,
    open_network,
    publish_new_password,
    read_commands,
    replace_key,
)

pytestmark = pytest.mark.rotating

GROUP = f"/subscriptions/{SUBSCRIPTION}/resourceGroups/{CLUSTER}"
READER = ("*/read",)
CONTRIBUTOR = ("*",)


@pytest.fixture
def network(tmp_path):
    with open_network(tmp_path / "network") as network:
        yield network


def run_as_contributor(pipeline, *request):
    pipeline.azure.allowed = CONTRIBUTOR
    response = send_request(pipeline, *request)
    assert response.ok, response.text
    pipeline.azure.settle()
    pipeline.azure.allowed = READER


def export_and_deploy(pipeline, operator, **parameters):
    operator.type(*read_commands("pipeline.md", "Create the cluster"))
    parameters["clusterKey"] = operator.read_cluster_key()
    properties = {
        "mode": "Incremental",
        "template": json.loads(operator.read("main.json")),
        "parameters": {name: {"value": value} for name, value in parameters.items()},
    }
    path = f"{GROUP}/providers/Microsoft.Resources/deployments/main"
    run_as_contributor(pipeline, "PUT", path, {"properties": properties}, "2025-04-01")


def prepare_operator(network, pipeline):
    azure_options = " ".join(build_endpoint_options(pipeline))
    ann = network.add_computer("ann", pipeline.environment | {"AZURE_OPTIONS": azure_options})
    ann.init(region="northeurope", ssh_from=["10.77.0.0/24"], **network.settings)
    return ann


def boot_vm(network, pipeline, name):
    """Start a stand-in node from the custom data of a VM, and return its address."""
    azure = pipeline.azure
    address = azure.get_resource("publicIPAddresses", f"{name}PublicIp")["properties"]["ipAddress"]
    node = network.boot(name, address, azure.get_custom_data(name), str(pipeline.certificate))
    assert node.release.nodes[name]["public_ip"] == address
    return address


def test_template_and_azure_up_carry_a_large_build(network, operator):
    azure = operator.azure
    ann = prepare_operator(network, operator)
    tree = add_large_build(ann.project)
    run_as_contributor(operator, "PUT", GROUP, {"location": "northeurope"})
    export_and_deploy(operator, ann)

    def list_uploads():
        return [request for request in azure.log.list_requests("PUT") if "/blob/" in request.path]

    azure.faults.append(Fault(lambda request: "2-ledger" in request.path, "refused", status=400))
    output = ann.type("active-passive azure up --yes", code=2)
    finished = {request.path for request in list_uploads() if "1-ledger" in request.path}
    earlier_count = len(list_uploads())
    output += ann.type("active-passive azure up --yes")
    assert finished
    assert finished.isdisjoint(request.path for request in list_uploads()[earlier_count:])
    # The client's timeout of 10 s covers the sending of a whole request.
    assert max(len(request.data) for request in list_uploads()) * 8 / 2e6 < 5
    assert "-ledger.zip" not in output
    for name in ("node1", "node2", "node3"):
        boot_vm(network, operator, name)
    assert_node_installs(network.nodes["node1"], tree, is_first_boot=True)

    azure.allowed = CONTRIBUTOR
    earlier_count = len(list_uploads())
    azure.remove_vm("node2")
    ann.type("active-passive azure up --yes")
    assert len(list_uploads()) == earlier_count
    boot_vm(network, operator, "node2")
    assert_node_installs(network.nodes["node2"], tree, is_first_boot=True)

    # node3 is slow to boot, so it skips the files that its custom data lists.
    new_tree = add_large_build(ann.project, seed=2)
    ann.type("active-passive azure up --yes")
    assert_node_installs(network.nodes["node1"], new_tree)
    assert_node_installs(network.nodes["node3"], new_tree)


def test_template_route(network, operator):
    pipeline = operator
    azure = pipeline.azure
    ann = prepare_operator(network, pipeline)
    azure_options = ann.environment["AZURE_OPTIONS"]
    boot = partial(boot_vm, network, pipeline)
    run_as_contributor(pipeline, "PUT", GROUP, {"location": "northeurope"})
    export_and_deploy(pipeline, ann)
    ann.type("active-passive azure up --yes")
    addresses = [boot(name) for name in ("node1", "node2", "node3")]
    assert network.read_password() == ann.read("db-password")
    first_tag = azure.groups[CLUSTER]["tags"]["key"]
    ann.type("active-passive status")
    publish_new_password(network, ann, "active-passive publish --config cluster.toml")
    ann.change("active-passive drain node1")
    assert network.read_release().drained == ["node1"]

    bob = network.add_computer("bob", pipeline.environment | {"AZURE_OPTIONS": azure_options})
    add_operator(ann, bob, f"{addresses[1]} {azure_options}")
    replace_key(network, ann)
    assert azure.groups[CLUSTER]["tags"]["key"] == first_tag
    assert "active-passive recover" in bob.type("active-passive azure up --yes", code=2)

    machines = f"{GROUP}/providers/Microsoft.Compute/virtualMachines"
    run_as_contributor(pipeline, "DELETE", f"{machines}/node2")
    export_and_deploy(pipeline, ann, newNodes=["node2"])
    ann.type("active-passive azure up --yes")
    boot("node2")
    assert network.nodes["node2"].read_password() == ann.read("db-password")

    # An operator with more rights replaces a VM while the tag is still stale.
    run_as_contributor(pipeline, "DELETE", f"{machines}/node3")
    azure.allowed = CONTRIBUTOR
    ann.type("active-passive azure up --yes")
    boot("node3")
    network.assert_only_key(ann.read_cluster_key())
