"""Tests of new nodes whose operating system differs from the others', and of witnesses."""

import json

import pytest

from agent.packages.version_hashes import hash_version
from deploy.release.edit import deserialize_release, serialize_release
from deploy.release.service_stop import ServiceStop, begin_stop
from deploy.release.signing import sign_data
from tests.azure.support.helpers import create_cluster, run_up
from tests.azure.support.scenarios import read_documented_role
from tests.azure.support.templates import generate_template, run_template
from tests.support.fake_status import make_status_page
from tests.support.http_server import open_web_servers
from tests.support.messages import assert_names
from tests.support.ssh_keys import make_ssh_key

DEBIAN_12 = "Debian:debian-12:12-gen2:latest"
DEBIAN_13 = "Debian:debian-13:13-gen2:latest"
OLD_AGENT = "old agent"
OTHER_KEY = "other key"


def read_drained(operator):
    return json.loads(operator.azure.web_files["bootstrap/release.json"])["drained"]


def record_stop(operator, name):
    """Publish the release of a `stop` that gives the named node the data."""
    files = operator.azure.web_files
    release = deserialize_release(files["bootstrap/release.json"], "the web site")
    stopped = begin_stop(release, ServiceStop(name))._replace(generation=release.generation + 1)
    data = serialize_release(stopped)
    path = f"bootstrap/releases/{stopped.generation}/release.json"
    files["bootstrap/release.json"] = files[path] = data
    files[f"{path}.sig"] = sign_data(operator.folder / ".ssh/id_ed25519", data)


@pytest.fixture
def web():
    with open_web_servers() as servers:
        yield servers


def report_systems(operator, web, **systems):
    """Make nodes serve a status with the hash of a release, such as "debian 13"."""
    for name, system in systems.items():
        key = bytes(32) if system == OTHER_KEY else bytes.fromhex(operator.key)
        fields = {"key": hash_version(key, ""), "os": hash_version(key, system)}
        page = make_status_page(
            name, "passive", version_hashes=None if system == OLD_AGENT else fields
        )
        address = operator.read_state("nodes_info")[name]["public_ip"]
        web.site(address).pages["/status.json"] = page


@pytest.mark.parametrize(
    ("image", "reports", "drained"),
    [
        (DEBIAN_13, {"node1": "debian 12", "node2": "debian 12"}, ["node3"]),
        (DEBIAN_12, {"node1": "debian 13", "node2": "debian 13"}, ["node3"]),
        (DEBIAN_13, {"node1": "debian 13", "node2": "debian 13"}, []),
        (DEBIAN_13, {"node1": "debian 13"}, ["node3"]),
        (DEBIAN_13, {"node1": "debian 13", "node2": "debian 14"}, ["node3"]),
        (DEBIAN_13, {"node1": OLD_AGENT, "node2": OLD_AGENT}, ["node3"]),
        (DEBIAN_12, {"node1": OLD_AGENT, "node2": OTHER_KEY}, []),
    ],
    ids=[
        "image changed",
        "upgraded in place",
        "upgraded and image changed",
        "silent node may still have old release",
        "unknown release",
        "old agents and image changed",
        "no usable report",
    ],
)
def test_replaced_node_starts_drained_if_its_release_differs(
    operator, web, image, reports, drained
):
    operator.write_settings(image=DEBIAN_12, cluster_port=web.port)
    run_up(operator)
    report_systems(operator, web, **reports)
    operator.azure.remove_vm("node3")
    operator.write_settings(image=image, cluster_port=web.port)
    output = operator.run("up", "--yes").expect_success()
    assert read_drained(operator) == drained
    assert ("`image`" in output) == ("undrain node3" in output) == bool(drained)


def test_node_is_drained_before_its_vm_exists_although_no_node_responds(operator):
    create_cluster(operator)
    operator.azure.remove_vm("node1")
    operator.write_settings(image=DEBIAN_12)
    output = operator.run("up", "--yes").expect_success()
    assert_names(output, "Debian 12", "node2 was created with Debian 13")
    assert read_drained(operator) == ["node1"]
    paths = [request.path.lower() for request in operator.azure.log.list_requests("PUT")]
    uploads = [index for index, path in enumerate(paths) if path.endswith("bootstrap/release.json")]
    creations = [index for index, path in enumerate(paths) if path.endswith("machines/node1")]
    assert uploads[-1] < creations[-1]


def test_node_that_has_the_data_during_a_stop_is_not_replaced(operator):
    """A new VM would start the service on half-restored data."""
    create_cluster(operator)
    record_stop(operator, "node1")
    operator.azure.remove_vm("node1")
    assert_names(operator.run("up", "--yes").expect_error(), "active-passive stop")
    record_stop(operator, "node2")
    run_up(operator)
    assert read_drained(operator) == ["node1", "node3"]


def test_last_serving_node_is_not_replaced_with_another_release(operator):
    create_cluster(operator)
    operator.write_settings(image=DEBIAN_12)
    for name in ("node3", "node2"):
        operator.azure.remove_vm(name)
        run_up(operator)
    assert read_drained(operator) == ["node2", "node3"]
    operator.azure.remove_vm("node1")
    operator.write_settings()
    assert_names(operator.run("up", "--yes").expect_error(), "node1", "`undrain`")


def test_upgrade_in_place_is_pointed_out_by_up_and_template(operator, web):
    operator.write_settings(cluster_port=web.port)
    run_up(operator)
    report_systems(operator, web, node1="ubuntu 26.04")
    for output in (operator.run("up").expect_success(), run_template(operator)):
        assert_names(output, "`image`", "node1 runs Ubuntu 26.04")
    assert read_drained(operator) == []


def test_debian_13_gets_trusted_launch_without_any_lookup(operator):
    operator.write_settings(image=DEBIAN_13, ssh_from="203.0.113.7/32")
    operator.azure.allowed = ()
    template = generate_template(operator)
    assert json.dumps(template).count('"secureBootEnabled": true') == 3
    actions = read_documented_role("Actions")
    operator.azure.allowed = tuple(action for action in actions if "/publishers/" not in action)
    run_up(operator)
    profile = operator.azure.get_resource("virtualMachines", "node1")["properties"][
        "securityProfile"
    ]
    assert profile["uefiSettings"]["secureBootEnabled"]


def test_template_warns_that_it_trusts_signing_key_of_earlier_export(operator):
    assert "warning" not in operator.run("template").expect_success()
    key = make_ssh_key(operator.folder / "new_key", "me@office")
    operator.write_settings(signing_key=str(key))
    assert_names(operator.run("template").expect_success(), "warning", "(me@home)", operator.state)


def test_witness_starts_drained(operator):
    operator.write_settings(witness_size="Standard_B2ats_v2")
    assert "undrain node3" in operator.run("up", "--yes").expect_success()
    assert read_drained(operator) == ["node3"]


def test_node_becomes_drained_only_when_its_vm_is_replaced_by_a_witness(operator):
    create_cluster(operator)
    operator.write_settings(witness_size="Standard_B2ats_v2")
    run_up(operator)
    assert read_drained(operator) == []
    assert "`drain node3`" in operator.run("plan").expect_success()
    operator.azure.remove_vm("node3")
    run_up(operator)
    assert read_drained(operator) == ["node3"]
