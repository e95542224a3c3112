"""One operator's command neither goes to another subscription nor locks a colleague out."""

import json
import shutil
from dataclasses import replace

import pytest

from tests.azure.support.fake_azure.azure import SUBSCRIPTION
from tests.azure.support.fake_azure.operator import NAME
from tests.azure.support.helpers import list_mutations, run_up
from tests.azure.support.released_commands import released
from tests.support.messages import assert_names
from tests.support.ssh_keys import make_ssh_key

__all__ = ["released"]  # Makes the fixture available here.

OTHER_SUBSCRIPTION = "99999999-2222-3333-4444-555555555555"
OFFICE, HOME, HOTEL = "198.51.100.7", "198.51.100.8", "198.51.100.9"


@pytest.mark.parametrize("command", ["up --yes", "plan", "template", "down --yes"])
def test_other_subscription_than_the_saved_one_is_refused(standing, command):
    standing.write_settings(
        image="Debian:debian-13:13-gen2:latest", http_from=["Internet"], cluster_port=80
    )
    standing.environment["AZURE_SUBSCRIPTION_ID"] = OTHER_SUBSCRIPTION
    endpoints = standing.read_state("endpoints")
    output = standing.run(*command.split()).expect_error()
    assert_names(output, OTHER_SUBSCRIPTION, f"`--subscription {SUBSCRIPTION}`")
    assert (standing.azure.log.records, standing.read_state("endpoints")) == ([], endpoints)
    standing.run(*command.split(), "--subscription", SUBSCRIPTION).expect_success()


def test_down_refuses_while_another_cluster_is_selected(standing):
    standing.environment["ACTIVE_PASSIVE_CLUSTER"] = "restore-test"
    assert_names(standing.run("down", "--yes").expect_error(), "restore-test", NAME, "--name")
    assert NAME in standing.azure.groups
    standing.environment["ACTIVE_PASSIVE_CLUSTER"] = str(standing.state)
    standing.run("down", "--yes").expect_success()


def test_template_invents_no_key_for_a_running_cluster(standing):
    standing.write_settings(image="Debian:debian-13:13-gen2:latest", http_from=["Internet"])
    shutil.rmtree(standing.state)
    assert_names(standing.run("template").expect_error(), NAME, "active-passive recover")
    assert not standing.state.exists()


def test_cluster_that_has_left_its_subscription_can_be_created_again(operator):
    operator.state.mkdir(parents=True)
    (operator.state / "endpoints.json").write_text(json.dumps({"subscription": OTHER_SUBSCRIPTION}))
    assert_names(operator.run("up", "--yes").expect_error(), str(operator.state))
    assert NAME not in operator.azure.groups
    operator.state.rename(operator.folder / "old")
    run_up(operator)


def add_colleague(operator, directory, *, may_sign=True):
    """Return an operator with a copy of the state directory, and a signing key of their own."""
    colleague = replace(operator, folder=directory)
    key = colleague.folder / ".ssh/id_ed25519"
    shutil.rmtree(key.parent)
    key.parent.mkdir()
    make_ssh_key(key, "bob@laptop")
    if may_sign:
        assert (
            "is published" in operator.deploy("keys", "add", f"{key}.pub", "--cluster", NAME).output
        )
    shutil.copytree(operator.folder / "state", colleague.folder / "state")
    return colleague


def deploy_from(operator, address):
    """Run `azure up` at an address, and return the addresses that may use SSH afterwards."""
    operator.azure.own_address = address.encode()
    run_up(operator)
    rules = operator.azure.get_firewall_rules("node1")
    ssh = rules["AllowSshFromOperator"]
    sources = ssh.get("sourceAddressPrefixes") or [ssh["sourceAddressPrefix"]]
    return {source.removesuffix("/32") for source in sources}


def test_each_operator_replaces_only_their_own_address(operator, tmp_path):
    deploy_from(operator, OFFICE)
    bob = add_colleague(operator, tmp_path / "bob")
    assert deploy_from(bob, OFFICE) == {OFFICE}
    assert deploy_from(operator, HOME) == {OFFICE, HOME}
    assert deploy_from(bob, HOTEL) == {HOME, HOTEL}
    operator.azure.own_address = HOME.encode()
    operator.run("plan").expect_success()

    operator.deploy("keys", "remove", "bob@laptop", "--cluster", NAME)
    assert deploy_from(operator, HOME) == {HOME}


def test_listed_addresses_follow_the_file(operator):
    url = f"{operator.azure.url}/my-address"
    operator.write_settings(ssh_from=[url, f"{HOTEL}/32"])
    assert deploy_from(operator, OFFICE) == {OFFICE, HOTEL}
    operator.write_settings(ssh_from=[url])
    assert deploy_from(operator, OFFICE) == {OFFICE}
    operator.write_settings(ssh_from=[f"{HOME}/32"])
    assert deploy_from(operator, OFFICE) == {HOME}
    operator.run("plan").expect_success()
    operator.write_settings(ssh_from=[url])
    assert deploy_from(operator, OFFICE) == {OFFICE}


@pytest.mark.parametrize("has_colleague", [False, True])
def test_address_from_older_release_stays_if_it_may_be_a_colleagues(
    operator, released, tmp_path, has_colleague
):
    """Up to 0.17.1, the firewall did not say whose address it admits."""
    operator.write_settings(
        image="Debian:debian-13:13-gen2:latest", http_from=["Internet"], cluster_port=80
    )
    operator.azure.own_address = OFFICE.encode()
    released.create_cluster("0.17.1")
    released.publish_upgrades("0.17.1")
    operator.azure.log.records.clear()
    operator.run("up", "--yes").expect_success()
    assert [
        item.path for item in list_mutations(operator.azure) if "/subscriptions/" in item.path
    ] == []
    if has_colleague:
        add_colleague(operator, tmp_path / "bob")
    assert deploy_from(operator, HOME) == ({OFFICE, HOME} if has_colleague else {HOME})


def test_colleague_who_cannot_sign_keeps_both_addresses(operator, tmp_path):
    deploy_from(operator, OFFICE)
    bob = add_colleague(operator, tmp_path / "bob", may_sign=False)
    assert deploy_from(bob, HOME) == {OFFICE, HOME}
    assert deploy_from(operator, OFFICE) == {OFFICE, HOME}
