"""Tests of what `azure up` lists before its confirmation, and of clusters of the last release."""

import json
import re
import subprocess
import sys

import pytest

from tests.azure.support.helpers import create_cluster, list_mutations, run_up, take_snapshot
from tests.azure.support.templates import deploy_template, generate_template
from tests.support.messages import assert_names
from tests.support.released import PREVIOUS_RELEASE, extract_source

pytestmark = pytest.mark.rotating

READY = {
    "notify": "https://hooks.contoso.com/shop",
    "patch_window": "Sun 02:00",
    "http_from": "198.51.100.0/24",
}


def test_permanent_settings_and_gaps_are_listed_before_confirmation_and_not_refused(operator):
    operator.write_settings(http_from="Internet")
    with (operator.folder / "cluster.toml").open("a") as file:
        file.write('[service]\nunits = ["shop"]\n')
    output = operator.run("up", typed="y\n").expect_success()
    review = output.partition("Apply these changes?")[0]
    assert_names(review, "region = swedencentral", "cluster_port = 8001", "nodes = 3")
    assert "web_site =" not in review  # A public storage account can be made private.
    assert_names(review, "`notify`", "`check`", "`patch_window`", "`http_from`")


def test_settings_that_the_file_has_are_not_listed_as_missing(operator):
    create_cluster(operator)
    operator.write_settings(**READY)
    output = operator.run("up", "--yes").expect_success()
    assert "production" not in output
    assert "cluster_port" not in output


def test_advised_deny_rule_survives_up_but_not_the_template(operator):
    operator.write_settings(frontend="internal")
    assert_names(operator.run("up", "--yes").expect_success(), "virtual network", "SSH")
    rules = operator.azure.get_firewall_rules("node1")
    assert max(rule["priority"] for rule in rules.values()) < 200
    deny = {"priority": 200, "access": "Deny", "sourceAddressPrefix": "*"}
    group = operator.azure.get_resource("networkSecurityGroups", "node1-nsg")["properties"]
    group["securityRules"].append(
        {"name": "Own", "properties": rules["AllowSshFromOperator"] | deny}
    )
    operator.write_settings(frontend="internal", ssh_from="10.9.0.0/24")
    run_up(operator)
    assert "Own" in operator.azure.get_firewall_rules("node1")
    deploy_template(operator, generate_template(operator))
    assert "Own" not in operator.azure.get_firewall_rules("node1")


def run_released(operator, checkout, command, *options):
    """Run an `azure` command of the previous release, and return its standard output."""
    argv = [sys.executable, "-m", "deploy", *operator.build_arguments(command, *options)]
    environment = operator.environment | {"PYTHONPATH": str(checkout)}
    return subprocess.check_output(argv, cwd=checkout, env=environment, text=True, timeout=300)


def drop_custom_data(value):
    """Return a template without the VMs' first-boot files and the notes on the rule for SSH."""
    varying = ("customData", "firstBoot", "description")
    # The placeholders, which Azure replaces, had no digest in their names.
    text = re.sub(r"id-of-the-subscription-x[0-9a-f]{12}", "here", json.dumps(value))
    return json.loads(
        re.sub(r"\.x[0-9a-f]{12}", "", text),
        object_hook=lambda fields: {key: fields[key] for key in fields if key not in varying},
    )


@pytest.mark.parametrize("settings", [{}, {"disk_gib": 4, "witness_size": "Standard_B2ats_v2"}])
def test_released_cluster_gets_only_the_new_agent_from_up_and_template(
    operator, tmp_path, settings
):
    checkout = extract_source(PREVIOUS_RELEASE, tmp_path)
    # The template of a running cluster needs these three settings.
    operator.write_settings(
        image="Debian:debian-13:13-gen2:latest", http_from=["Internet"], cluster_port=80, **settings
    )
    run_released(operator, checkout, "up", "--yes")
    old_template = json.loads(run_released(operator, checkout, "template"))
    old_release = json.loads(operator.azure.web_files["bootstrap/release.json"])
    old_resources = take_snapshot(operator)["resources"]
    operator.azure.log.records.clear()

    operator.run("up", "--yes").expect_success()
    assert [
        one.path for one in list_mutations(operator.azure) if "/subscriptions/" in one.path
    ] == []
    release = json.loads(operator.azure.web_files["bootstrap/release.json"])
    changed = {key for key in {*release, *old_release} if release.get(key) != old_release.get(key)}
    assert changed <= {"files", "generation", "published"}
    assert take_snapshot(operator)["resources"] == old_resources

    template = generate_template(operator)
    assert drop_custom_data(template) == drop_custom_data(old_template)
    assert deploy_template(operator, template).status_code == 201
    assert operator.run("plan").code == 0
