"""Tests of the checks that `azure up` makes before it changes anything."""

import json
import shutil
import sys

import pytest

from deploy.azure.reconcile import CAPACITY_STEP
from tests.azure.support.fake_azure.azure import SUBSCRIPTION
from tests.azure.support.fake_azure.model import Fault
from tests.azure.support.fake_azure.operator import CHECKOUT, NAME
from tests.azure.support.helpers import create_cluster, list_mutations, run_up
from tests.azure.support.scenarios import (
    NETWORK_GROUP,
    SUBNET,
    WITHOUT_LOOK_TAG,
    WITHOUT_PAUSE_TAG,
    WITHOUT_PORT_TAG,
    add_existing_network,
    add_group,
    add_nonempty_foreign_group,
    unregister_providers,
    write_file,
)
from tests.support.messages import assert_names

pytestmark = pytest.mark.rotating


def with_deleted_vm(prepare):
    """Return a function that runs `prepare` and then deletes the VM of node2."""

    def prepare_and_delete(operator):
        prepare(operator)
        operator.azure.remove_vm("node2")

    return prepare_and_delete


def create_cluster_without_releases(operator):
    create_cluster(operator)
    operator.azure.web_files.clear()
    (operator.state / "release.json").unlink()


def add_group_being_deleted(operator):
    add_group(operator, properties={"provisioningState": "Deleting"})


def delete_cluster_key(operator):
    create_cluster(operator)
    (operator.state / "cluster.key").unlink()


def replace_cluster_key(operator):
    create_cluster(operator)
    (operator.state / "cluster.key").write_text("ab" * 32 + "\n")


def use_private_key_as_public(operator):
    (operator.folder / "id.pub").write_text("-----BEGIN OPENSSH PRIVATE KEY-----\n")


def use_ecdsa_key(operator):
    (operator.folder / "id.pub").write_text(
        "ecdsa-sha2-nistp256 AAAAE2VjZHNhLXNoYTItbmlzdHAyNTYAAAAIbmlzdHAy"
        "NTYAAABBBDWD80K7ewL91Ye4AUrl4eFu+nztkq07yJJXpparXbOzBRftHPZk/AAM9i9c"
        "UpO8xIUTlO/dHRzQXDJ9jTlNUQU= me@home"
    )


def delete_ssh_directory(operator):
    shutil.rmtree(operator.folder / ".ssh")


def forge_release(operator):
    """Publish a modified release with the signature of the previous one."""
    files = create_cluster(operator).azure.web_files
    release = json.loads(files["bootstrap/release.json"])
    other = json.dumps({**release, "generation": 2, "drained": ["node1"]}).encode()
    files["bootstrap/release.json"] = files["bootstrap/releases/2/release.json"] = other
    signature = files["bootstrap/releases/1/release.json.sig"]
    files["bootstrap/releases/2/release.json.sig"] = signature


def create_internal_cluster(operator):
    run_up(operator, "--frontend", "internal")


def create_balancer_without_interfaces(operator):
    """Leave an internal load balancer without interfaces, then configure an existing subnet."""
    fault = Fault(lambda r: "networkInterfaces/" in r.path, "refused", times=99, status=400)
    operator.azure.faults.append(fault)
    operator.run("up", "--yes", "--frontend", "internal").expect_error()
    operator.azure.faults.clear()
    with_subnet(SUBNET, frontend="internal")(operator)


def switch_cluster_to_existing_subnet(operator):
    with_subnet(SUBNET)(create_cluster(operator))


def with_subnet(subnet, location="swedencentral", **more):
    """Return a function that adds an existing network and configures `subnet`."""

    def prepare(operator):
        add_existing_network(operator, location)
        operator.write_settings(subnet=subnet, **more)

    return prepare


def with_setup_file(name, content):
    return lambda operator: operator.write_settings(setup=[write_file(operator, name, content)])


def with_quota(name, limit_value):
    return lambda operator: operator.azure.limits.update({name: limit_value})


def delete_vm_and_lower_quota(operator):
    create_cluster(operator)
    operator.azure.limits["cores"] = 5
    operator.azure.remove_vm("node2")


def delete_ssh_public_key(operator):
    (operator.folder / "id.pub").unlink()


def delete_signing_key(operator):
    (operator.folder / ".ssh" / "id_ed25519.pub").unlink()


def use_wrong_secret(operator):
    operator.environment["AZURE_CLIENT_SECRET"] = "wrong"  # noqa: S105 - not a real secret


def use_missing_address_service(operator):
    operator.write_settings(ssh_from=f"{operator.azure.url}/no-such-service")


def use_ipv6_address(operator):
    operator.azure.own_address = b"2001:db8::7"


def with_settings(**values):
    return lambda operator: operator.write_settings(**values)


SECOND_CLUSTER = f"--name {NAME}-2`"
MISSING_SUBNETS = (
    SUBNET.replace("/web", "/db"),
    SUBNET.replace("/hub/", "/none/"),
    SUBNET.replace(NETWORK_GROUP, "none"),
)

REFUSALS = [
    # A function that prepares the situation, what the error names, and extra options.
    (add_nonempty_foreign_group, ["payroll-db", 1, SECOND_CLUSTER]),
    (add_nonempty_foreign_group, ["payroll-db", SECOND_CLUSTER], "--adopt"),
    (add_group, ["--adopt`"]),
    (
        add_group_being_deleted,
        [f"`az group wait --deleted --name {NAME} --subscription {SUBSCRIPTION}`"],
    ),
    (create_cluster, ["--nodes=3`", SECOND_CLUSTER], "--nodes", "5"),
    (
        with_deleted_vm(create_cluster),
        ["--period-seconds=20`", "`publish --config"],
        "--period-seconds",
        "10",
    ),
    (with_deleted_vm(create_cluster), ["--look-seconds=2`"], "--look-seconds", "5"),
    (with_deleted_vm(WITHOUT_LOOK_TAG), ["--look-seconds=20`"], "--look-seconds", "2"),
    (with_deleted_vm(create_cluster), ["--pause-seconds=5`"], "--pause-seconds", "0"),
    (with_deleted_vm(WITHOUT_PAUSE_TAG), ["--pause-seconds=5`"], "--pause-seconds", "8"),
    (create_cluster_without_releases, ["its release", "`active-passive recover "]),
    (create_cluster, ["--cluster-port=80`"], "--cluster-port", "8080"),
    (WITHOUT_PORT_TAG, ["--cluster-port=80`"], "--cluster-port", "81"),
    (create_cluster, ["--region=swedencentral`"], "--region", "northeurope"),
    (delete_cluster_key, ["cluster.key", "`active-passive recover "]),
    (replace_cluster_key, ["cluster.key", "`active-passive recover "]),
    (use_private_key_as_public, ["id.pub", "`ssh-ed25519 AAAA...`"]),
    # A quota error names how many more are needed, and how many more are allowed.
    (with_quota("cores", 5), [6, 5, "--size "]),
    (with_quota("standardBasv2Family", 4), ["standardbasv2family", 6, 4]),
    (with_quota("PublicIPAddresses", 3), [4, 3]),
    (with_quota("StandardSkuPublicIpAddresses", 3), [4, 3]),
    (delete_vm_and_lower_quota, [2, 1]),
    (use_ecdsa_key, ["id.pub", "Ed25519", "RSA"]),
    (delete_signing_key, ["signing_key", "cluster.toml"]),  # `up` has no --key.
    (delete_ssh_public_key, ["`ssh-keygen -t ed25519`", "ssh_key", "cluster.toml"]),
    (use_wrong_secret, ["the-operator (AZURE_CLIENT_ID)", "AADSTS"]),
    (use_missing_address_service, ["/no-such-service", "--ssh-from 203.0.113.7/32"]),
    (with_settings(size="Standard_M8ms"), ["Standard_M8ms", "node2", 2]),
    (with_settings(witness_size="Standard_None"), ["Standard_None", "node3"]),
    # One example of invalid settings stands for all of them.
    (with_settings(), [3, 4], "--nodes", "4"),
    (
        with_settings(region="West Europe"),
        ["Canonical:ubuntu-24_04-lts:sever:latest", "westeurope"],
        "--image",
        "Canonical:ubuntu-24_04-lts:sever:latest",
    ),
    (
        with_settings(image="Debian:debian-12:withdrawn:latest"),
        ["Debian:debian-12:withdrawn:latest", "swedencentral"],
    ),
    (use_ipv6_address, ["'2001:db8::7/32'", "ssh_from"]),
    (with_settings(), ["--subscription", "AZURE_SUBSCRIPTION_ID"], "--subscription", ""),
    (with_settings(), ["https://", "http://127.0.0.1"], "--arm-endpoint", "http://127.0.0.1"),
    (delete_ssh_directory, [".ssh", "`ssh-keygen -t ed25519`", "signing_key"]),
    (forge_release, ["release.json", 2, "`active-passive recover "]),
    (create_cluster, ["--frontend=public`"], "--frontend", "internal"),
    (create_internal_cluster, ["--frontend=internal`"], "--frontend", "public"),
    # An existing subnet
    *((with_subnet(subnet), [f"subnet = {subnet}"]) for subnet in MISSING_SUBNETS),
    (with_subnet(SUBNET.replace(SUBSCRIPTION, "0" * 8)), ["/00000000/", SUBSCRIPTION]),
    (with_subnet(SUBNET.replace(NETWORK_GROUP, NAME)), ["`azure down`", "`subnet`"]),
    (with_subnet("web"), ["subnet = web", "/subscriptions/ID/resourceGroups"]),
    (with_subnet(SUBNET, "northeurope"), ["--region northeurope`", "swedencentral"]),
    (switch_cluster_to_existing_subnet, ["--subnet=`", SECOND_CLUSTER]),
    (create_balancer_without_interfaces, ["--subnet=`", " azure down "]),
    # The application's files
    (with_setup_file("setup.sh", b"echo hello\n"), ["setup.sh", "#!/bin/sh"]),
    (with_setup_file("set up.sh", b"#!/bin/sh\n"), ["set up.sh", 100]),
    (with_settings(setup=["none.sh"]), ["none.sh", "No such file or directory"]),
    # A disk must be larger to be shared by more nodes.
    (with_settings(nodes=5, disk_gib=512), ["disk_gib", 513]),
    (with_settings(nodes=7, disk_gib=4096), ["disk_gib", 4097]),
    (with_settings(nodes=11, disk_gib=9000), [11, 10]),
]


@pytest.mark.parametrize("row", REFUSALS, ids=lambda row: " ".join(map(str, row[1])))
def test_deployment_changes_nothing_if_preflight_check_fails(operator, row):
    prepare, facts, *options = row
    prepare(operator)
    operator.azure.log.records.clear()
    before = operator.azure.snapshot()
    output = operator.run("up", "--yes", *options).expect_error()
    assert_names(output, *facts)
    assert output.startswith("active-passive: ")
    assert len(output.splitlines()) <= 2  # The second line is the hint.
    assert list_mutations(operator.azure) == []
    assert operator.azure.snapshot() == before


@pytest.mark.wording
@pytest.mark.parametrize(
    ("prepare", "phrase"),
    [
        (delete_cluster_key, "cluster.key is missing"),
        (replace_cluster_key, "cluster.key belongs to another cluster"),
        (with_quota("cores", 5), "needs 6 more cores, but"),
        (with_quota("PublicIPAddresses", 3), "needs 4 more public addresses"),
        (with_subnet(MISSING_SUBNETS[0]), "there is no such subnet"),
    ],
)
def test_refusals_that_name_the_same_facts_are_worded_differently(operator, prepare, phrase):
    prepare(operator)
    assert phrase in operator.run("up", "--yes").expect_error()


def test_unknown_region_is_reported_with_azure_error(operator):
    output = operator.run("up", "--yes", "--region", "atlantis").expect_error()
    assert "No registered resource provider found for location 'atlantis'" in output
    assert output.endswith(" --region swedencentral`.\n")


def test_existing_resource_group_keeps_its_tags_when_reused(operator):
    add_group(operator)
    run_up(operator, "--adopt")
    assert operator.azure.groups[NAME]["tags"]["team"] == "payroll"
    assert operator.run("plan").code == 0
    assert operator.run("down", "--yes").code == 0
    assert operator.azure.groups == {}


@pytest.mark.parametrize("with_group", [False, True])
def test_azure_plan_command_registers_no_resource_providers(operator, *, with_group):
    if with_group:
        add_group(operator)
    outcome = unregister_providers(operator).run("plan", "--adopt")
    assert outcome.code == 3, outcome.output
    assert "register  provider Microsoft.Compute" in outcome.output
    assert f"check     {CAPACITY_STEP}" in outcome.output
    assert list_mutations(operator.azure) == []
    assert set(operator.azure.providers.values()) == {"NotRegistered"}


@pytest.mark.parametrize(
    ("changed", "facts"),
    [({"size": "Standard_M8ms"}, ["Standard_M8ms", "node2", 2]), ({"nodes": 11}, [22, 20])],
)
def test_deployment_checks_vm_sizes_and_quota_after_registering_resource_providers(
    operator, changed, facts
):
    operator.write_settings(**changed)
    output = unregister_providers(operator).run("up", "--yes").expect_error()
    _, _, error = output.partition(f"active-passive: {CAPACITY_STEP}: swedencentral: ")
    assert_names(error, *facts)
    assert "--no-wait`" not in output  # The unchanged command is not suggested.
    assert {request.path.split("/")[-1] for request in list_mutations(operator.azure)} == {
        "register"
    }
    assert operator.azure.groups == {}


def test_deployment_succeeds_with_exactly_enough_quota(operator):
    operator.azure.limits |= {"cores": 6, "standardBasv2Family": 6, "PublicIPAddresses": 4}
    operator.azure.limits["StaticPublicIPAddresses"] = -1  # Unlimited.
    run_up(operator)
    assert operator.run("plan").code == 0
    operator.azure.remove_vm("node2")
    run_up(operator)


def test_missing_azure_sdk_error_shows_install_command(operator, tmp_path):
    (tmp_path / "azure").mkdir()
    (tmp_path / "azure" / "__init__.py").write_text("raise ModuleNotFoundError(name='azure.core')")
    operator.environment["PYTHONPATH"] = f"{tmp_path}:{CHECKOUT}"
    output = operator.run_python("-m", "deploy", *operator.build_arguments("up")).expect_error()
    command = f"{sys.executable} -m pip install -e '{CHECKOUT}[azure]'"
    assert_names(output, "azure.core", f"`{command}`")
