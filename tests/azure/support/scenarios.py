"""Functions that put the fake of Azure and the operator's files into a given state."""

import json

from tests.azure.support.fake_azure.azure import SUBSCRIPTION
from tests.azure.support.fake_azure.operator import CHECKOUT, NAME
from tests.azure.support.helpers import run_up
from tests.support.messages import assert_names

NETWORK_GROUP = "networks"
SUBNET = (
    f"/subscriptions/{SUBSCRIPTION}/resourceGroups/{NETWORK_GROUP}/providers/Microsoft.Network"
    "/virtualNetworks/hub/subnets/web"
)


def add_existing_network(operator, location="swedencentral"):
    """Add a virtual network in another resource group, with one interface in its subnet."""
    group = f"/subscriptions/{SUBSCRIPTION}/resourceGroups/{NETWORK_GROUP}"
    state = {"provisioningState": "Succeeded"}
    operator.azure.groups[NETWORK_GROUP] = {
        "id": group,
        "name": NETWORK_GROUP,
        "type": "Microsoft.Resources/resourceGroups",
        "location": location,
        "tags": {},
        "properties": state,
    }
    hub = SUBNET.partition("/subnets/")[0]
    web = {"name": "web", "id": SUBNET, "properties": {"addressPrefix": "10.9.1.0/28"}}
    foreign = {
        "name": "c",
        "properties": {"privateIPAddress": "10.9.1.4", "subnet": {"id": SUBNET}},
    }
    for resource_id, kind, properties in (
        (
            hub,
            "virtualNetworks",
            {"addressSpace": {"addressPrefixes": ["10.9.0.0/16"]}, "subnets": [web]},
        ),
        (
            f"{group}/providers/Microsoft.Network/networkInterfaces/theirs",
            "networkInterfaces",
            {"ipConfigurations": [foreign]},
        ),
    ):
        operator.azure.resources[resource_id.lower()] = {
            "id": resource_id,
            "name": resource_id.rsplit("/", 1)[-1],
            "type": f"Microsoft.Network/{kind}",
            "location": location,
            "etag": "1",
            "properties": {**properties, **state},
        }


IDENTITY = (
    f"/subscriptions/{SUBSCRIPTION}/resourceGroups/Security/providers/Microsoft.ManagedIdentity"
    "/userAssignedIdentities/shop"
)


def write_file(operator, name, content):
    """Write a file in the operator's directory and return its path."""
    path = operator.folder / name
    path.write_bytes(content)
    return str(path)


def run_on_cluster(operator, *argv):
    """Run a command that publishes a release, and expect that the fake's VMs are unreachable."""
    outcome = operator.deploy(*argv, "--cluster", str(operator.state))
    if argv[0] == "publish":  # The operator adds --no-wait.
        outcome.expect_success()
        return outcome
    assert_names(outcome.output, "node1", "node2", "node3")  # Each is reported as unreachable.
    assert outcome.code == 1, outcome.output
    return outcome


PRIVATE_SETTINGS = {"public_ips": False, "ssh_from": "10.1.0.0/16"}


def add_group(operator, **changed):
    """Add a resource group with the cluster's name that `azure up` did not create."""
    body = {
        "id": f"/subscriptions/{SUBSCRIPTION}/resourceGroups/{NAME}",
        "name": NAME,
        "type": "Microsoft.Resources/resourceGroups",
        "location": "westeurope",
        "tags": {"team": "payroll"},
        "properties": {"provisioningState": "Succeeded"},
        **changed,
    }
    operator.azure.groups[NAME] = body
    return body


def add_resource(operator, kind, name, **more):
    """Add a foreign resource to the cluster's resource group."""
    resource_id = f"/subscriptions/{SUBSCRIPTION}/resourceGroups/{NAME}/providers/{kind}/{name}"
    operator.azure.resources[resource_id.lower()] = {
        "id": resource_id,
        "name": name,
        "type": kind,
        "location": "westeurope",
        "properties": {"provisioningState": "Succeeded"},
        **more,
    }


def add_nonempty_foreign_group(operator):
    """Add a foreign resource group that has the cluster's name and holds a database."""
    add_group(operator)
    add_resource(operator, "Microsoft.Sql/servers", "payroll-db")


def make_legacy_setup(setting, *options):
    """Return a function that creates a cluster from before `setting` was stored in a tag."""

    def prepare(operator):
        run_up(operator, *options)
        del operator.azure.groups[NAME]["tags"][setting]

    return prepare


WITHOUT_LOOK_TAG = make_legacy_setup("look-seconds", "--look-seconds", "20")
WITHOUT_PAUSE_TAG = make_legacy_setup("pause-seconds")
WITHOUT_PORT_TAG = make_legacy_setup("cluster-port")


def unregister_providers(operator):
    """Unregister all resource providers, as in a new subscription, and return the operator."""
    for name in operator.azure.providers:
        operator.azure.providers[name] = "NotRegistered"
    return operator


VM_TYPE = "Microsoft.Compute/virtualMachines"


def add_extension(operator):
    """Add an extension to the VM of node1, as Azure Monitor does."""
    machine = operator.azure.get_resource("virtualMachines", "node1")["id"].split("/providers/")[1]
    add_resource(operator, f"{machine}/extensions", "Monitor", type=f"{VM_TYPE}/extensions")


def list_disks(operator):
    resources = operator.azure.resources.values()
    return [body for body in resources if body["type"] == "Microsoft.Compute/disks"]


def read_documented_role(part):
    """Return the `Actions` or `DataActions` of the role in docs/operator-role.json."""
    return json.loads((CHECKOUT / "docs/operator-role.json").read_text())[part]
