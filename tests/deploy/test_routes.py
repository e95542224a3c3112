"""Follow the manual's routes that need no Azure, with values that differ from every sample."""

import json
import re
import shutil

import pytest

from tests.support.builds import add_large_build, assert_node_installs
from tests.support.rotation import rotate_with_released_command
from tests.support.routes import (
    CLUSTER,
    add_operator,
    make_nodes,
    open_network,
    publish_new_password,
    read_commands,
    replace_key,
)

pytestmark = [pytest.mark.slow, pytest.mark.time_limit(None), pytest.mark.rotating]

ADDRESSES = {"db-a": "127.40.0.11", "db-b": "127.40.0.12", "db-c": "127.40.0.13"}
BALANCER = "127.40.0.9"
OWN_VALUES = {"vm-": "db-", "10.1.0.4": ADDRESSES["db-a"], "10.0.0.9": BALANCER}
PUBLISH = "active-passive publish --config cluster.toml"


@pytest.fixture
def network(tmp_path):
    with open_network(tmp_path) as network:
        yield network


def prepare_operator(network, addresses, **settings):
    ann = network.add_computer("ann")
    ann.init(web_site=network.web_site, **network.settings, **settings)
    ann.write_nodes(make_nodes(addresses))
    ann.own_values |= OWN_VALUES
    return ann


def assert_nodes_got_own_values(network, addresses):
    release = network.read_release()
    assert (release.cluster, release.nodes) == (CLUSTER, make_nodes(addresses))
    for node in network.nodes.values():
        assert json.loads(node.files["nodes_info.json"]) == make_nodes(addresses)
        assert node.files["cluster"] == f"{CLUSTER}\n"
        assert node.settings["bootstrap_url"] == f"{network.web_site}/bootstrap"
        assert node.settings["cluster_port"] == str(network.settings["cluster_port"])


def run_join_scripts(network, operator, addresses):
    network.served.path = operator.state / "site"
    for name, address in addresses.items():
        network.boot(name, address, (operator.state / f"join/{name}.sh").read_text())
    assert_nodes_got_own_values(network, addresses)
    assert network.read_release().application is None  # A VM may still run the service by itself.


def test_own_tools_route(network):
    ann = prepare_operator(network, ADDRESSES)
    ann.own_values["/srv/releases"] = network.served.path
    for command in read_commands("pipeline.md", "Create the VMs with your own tools"):
        if " recover " in command:
            for name, address in ADDRESSES.items():
                network.boot(name, address, ann.read(f"{name}.yaml"))
        output = ann.type(command)
        assert " plan " in command or "warning" not in output  # `plan` reminds of the shared disk.
    assert_nodes_got_own_values(network, ADDRESSES)
    assert network.nodes["db-c"].read_password() == ann.read("db-password")

    publish_new_password(network, ann, "active-passive publish --to /srv/releases")
    ann.change("active-passive drain db-a")
    assert network.read_release().drained == ["db-a"]
    assert "warning" not in ann.type(PUBLISH)

    bob = network.add_computer("bob")
    add_operator(ann, bob, f"{ADDRESSES['db-b']} --load-balancer {BALANCER}")
    bob.type(f"active-passive publish --to {network.served.path}")
    bob.change("active-passive undrain db-a")
    assert network.read_release().drained == []
    replace_key(network, ann)

    moved = ADDRESSES | {"db-c": "127.40.0.23"}
    ann.write_nodes(make_nodes(moved))
    ann.type("active-passive publish --nodes-info nodes_info.json")
    ann.type("active-passive user-data db-c > db-c.yaml")
    network.boot("db-c", moved["db-c"], ann.read("db-c.yaml"))
    assert network.read_release().nodes == make_nodes(moved)
    network.assert_only_key(ann.read_cluster_key())
    assert moved["db-c"] in ann.type("active-passive shell db-c -- true")


def test_join_route(network):
    ann = prepare_operator(network, ADDRESSES)
    for command in read_commands("running-machines.md", "Join"):
        ann.type(command)
    run_join_scripts(network, ann, ADDRESSES)
    ann.type("active-passive status")
    publish_new_password(network, ann, PUBLISH)

    # Bob cannot reach the served directory, and Ann publishes after his first `recover`.
    bob = network.add_computer("bob")
    add_operator(ann, bob, f"{ADDRESSES['db-a']} --load-balancer {BALANCER}")
    ann.change(read_commands("running-machines.md", "Let the cluster run your service")[0])
    assert network.read_release().drained == ["db-b"]
    bob.type(f"active-passive recover {ADDRESSES['db-a']} --load-balancer {BALANCER}")
    network.served.path = bob.state / "site"
    bob.change("active-passive undrain db-b")
    assert network.read_release().drained == []
    shutil.copytree(bob.state / "site", ann.state / "site", dirs_exist_ok=True)
    network.served.path = ann.state / "site"
    replace_key(network, ann)


def test_own_tools_route_carries_a_large_build(network):
    ann = prepare_operator(network, ADDRESSES)
    tree = add_large_build(ann.project)
    output = ""
    for name in ADDRESSES:
        output += ann.type(f"active-passive user-data {name} > {name}.yaml")
    output += ann.type(f"active-passive publish --to {network.served.path}")
    for name, address in ADDRESSES.items():
        network.boot(name, address, ann.read(f"{name}.yaml"))
    assert_node_installs(network.nodes["db-a"], tree, is_first_boot=True)

    # The web site moves to the export, and the next command brings the old directory up to date.
    output += ann.type(f"active-passive recover {ADDRESSES['db-a']} --load-balancer {BALANCER}")
    tree = add_large_build(ann.project, seed=2)
    changes = ann.change("active-passive publish --to export")
    assert re.findall("(?m)^(?:file|directory) .*", changes) == ["directory dist: changed"]
    old_directory = network.served.path
    network.served.path = ann.project / "export"
    output += ann.change("active-passive drain db-c")
    network.served.path = old_directory
    assert_node_installs(network.nodes["db-a"], tree)
    assert "directory dist: added" in output
    assert "-ledger.zip" not in output


def test_join_route_and_key_commands_carry_a_large_build(network, tmp_path_factory):
    ann = prepare_operator(network, ADDRESSES)
    tree = add_large_build(ann.project)
    ann.type(f"active-passive join nodes_info.json --load-balancer {BALANCER}")
    run_join_scripts(network, ann, ADDRESSES)
    ann.type(PUBLISH)
    assert_node_installs(network.nodes["db-a"], tree)

    bob = network.add_computer("bob")
    add_operator(ann, bob, f"{ADDRESSES['db-a']} --load-balancer {BALANCER}")
    network.served.path = bob.state / "site"
    # The nodes and today's command must follow a rotation that an earlier version has published.
    rotate_with_released_command(bob.state, tmp_path_factory, bob.environment)
    bob.change("active-passive drain db-c")
    assert {node.read_keys()[-1] for node in network.nodes.values()} == {bob.read_cluster_key()}
    assert_node_installs(network.nodes["db-b"], tree)
    replace_key(network, bob)
    assert_node_installs(network.nodes["db-c"], tree)


def test_route_for_several_regions(network):
    addresses = {"oslo": "127.0.0.1", "paris": "127.41.0.12", "milan": "127.42.0.13"}
    ann = prepare_operator(network, addresses, frontend="dns", disk_gib=None, directories=None)
    ann.type(*read_commands("regions.md", "Set it up"))
    (profile,) = json.loads((ann.state / "join/traffic-manager.json").read_text())["resources"]
    targets = [endpoint["properties"]["target"] for endpoint in profile["properties"]["endpoints"]]
    assert targets == list(addresses.values())
    assert profile["properties"]["dnsConfig"]["relativeName"] == CLUSTER
    run_join_scripts(network, ann, addresses)

    # No test may ask a real DNS server. This name points to the active node too.
    ann.type("active-passive join nodes_info.json --load-balancer localhost")
    ann.type("active-passive status")
    publish_new_password(network, ann, PUBLISH)
    ann.change("active-passive drain milan")
    assert network.read_release().drained == ["milan"]

    bob = network.add_computer("bob")
    add_operator(ann, bob, f"{addresses['paris']} --load-balancer localhost")
    bob.type(f"active-passive publish --to {network.served.path}")
    bob.type("active-passive status")
    replace_key(network, bob)
