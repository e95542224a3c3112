"""An operator has lost the computer with the signing key and the state directory."""

import json
import shutil

import pytest

from agent.config.release import parse_cluster_id
from tests.azure.support.fake_azure.operator import Operator
from tests.azure.support.fake_nodes import boot_nodes, install_ssh
from tests.azure.support.helpers import create_cluster
from tests.azure.support.hints import build_endpoint_options
from tests.azure.support.scenarios import PRIVATE_SETTINGS, run_on_cluster
from tests.support.messages import assert_names
from tests.support.ssh_keys import make_ssh_key

INTERNAL = PRIVATE_SETTINGS | {"frontend": "internal", "peer_address": "private"}


def read_release(operator):
    return json.loads(operator.azure.web_files["bootstrap/release.json"])


def buy_computer(old):
    """Return the same operator on a computer with another SSH key and no state directory."""
    new = Operator(old.azure, old.folder / "new", old.certificate)
    shutil.copy(old.folder / "cluster.toml", new.folder)
    shutil.rmtree(new.folder / ".ssh")
    make_ssh_key(new.folder / ".ssh/id_ed25519", "new")
    boot_nodes(old.azure, old.folder / "disks")
    install_ssh(new, old.folder / "disks")
    return new


@pytest.mark.parametrize(
    "settings",
    [{}, INTERNAL | {"ports": ["udp/53", "5432"], "cluster_port": 8001}],
    ids=["public", "internal"],
)
def test_recovered_computer_controls_the_same_cluster(operator, settings):
    operator.write_settings(**settings)
    operator.run("up", "--yes").expect_success()
    run_on_cluster(operator, "drain", "node3")
    before = read_release(operator)
    new = buy_computer(operator)
    assert "active-passive recover" in new.run("up", "--yes").expect_error()

    del new.environment["AZURE_SUBSCRIPTION_ID"]  # The nodes know it.
    address = before["nodes"]["node2"]["public_ip"]
    outcome = new.deploy("recover", address, "--install-key", *build_endpoint_options(new))
    assert outcome.code == 1, outcome.output  # The fake's VMs serve no status page.
    assert "is published" in outcome.output
    for name in ("endpoints", "nodes_info"):
        assert new.read_state(name) == operator.read_state(name)
    assert new.key == operator.key
    assert (new.state / "cluster.key").stat().st_mode & 0o077 == 0

    run_on_cluster(new, "keys", "remove", "me@home")
    assert new.run("plan").code == 0
    after = read_release(new)
    assert parse_cluster_id(after["allowed_signers"]) == parse_cluster_id(before["allowed_signers"])
    assert (after["drained"], after["settings"]) == (["node3"], before["settings"])


@pytest.mark.parametrize("lost_files", ["bootstrap/release.json", "bootstrap/"])
def test_up_without_any_release_does_not_give_cluster_new_id(operator, lost_files):
    create_cluster(operator)
    (operator.state / "release.json").unlink()
    site = operator.azure.web_files
    for name in [name for name in site if name.startswith(lost_files)]:
        del site[name]
    assert "active-passive recover" in operator.run("up", "--yes").expect_error()
    assert "bootstrap/release.json" not in operator.azure.web_files


def test_state_directory_of_another_cluster_is_not_overwritten(operator):
    create_cluster(operator)
    boot_nodes(operator.azure, operator.folder / "disks")
    install_ssh(operator, operator.folder / "disks")
    release = read_release(operator)
    cached = operator.state / "release.json"
    other = cached.read_text().replace(parse_cluster_id(release["allowed_signers"]), "0" * 16)
    cached.write_text(other)
    output = operator.deploy("recover", release["nodes"]["node1"]["public_ip"]).expect_error()
    assert_names(output, operator.state)
    assert cached.read_text() == other


def test_recover_says_that_it_assumes_port_80_and_its_advice_works(operator):
    operator.write_settings(ports=["5432"], cluster_port=8001)
    operator.run("up", "--yes").expect_success()
    new = buy_computer(operator)
    config = (new.folder / "cluster.toml").rename(new.folder / "kept.toml")
    address = read_release(operator)["nodes"]["node1"]["public_ip"]
    recover = ["recover", f"azureuser@{address}", "--load-balancer=10.1.0.9"]
    # With a site directory, `recover` downloads nothing from the web site.
    (new.state / "site").mkdir(parents=True)
    assert_names(new.deploy(*recover).expect_success(), "`ports`", 80, "--config")
    assert "`ports`" not in new.deploy(*recover, f"--config={config}").expect_success()
    assert new.read_state("endpoints")["load_balancer"] == "tcp://10.1.0.9:5432"
