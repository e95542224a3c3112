"""Tests that deploying the output of `azure template` gives the same cluster as `azure up`."""

import json
import re

import pytest

from deploy.cluster.setup_files import compute_sha256
from tests.azure.support.helpers import run_up, send_request, take_snapshot
from tests.azure.support.scenarios import (
    NETWORK_GROUP,
    PRIVATE_SETTINGS,
    SUBNET,
    add_existing_network,
    write_file,
)
from tests.azure.support.templates import GROUP, deploy_template, generate_template
from tests.support.messages import assert_names
from tests.support.rotation import rotate_with_released_command

CLUSTERS = {
    "public": {"tags": {"odd": "[it's]", "half": "[it's] so"}, "cluster_port": 8080},
    "private": {
        **PRIVATE_SETTINGS,
        "subnet": SUBNET,
        "frontend": "internal",
        "web_site": "private",
    },
    "five nodes": {**PRIVATE_SETTINGS, "nodes": 5, "cluster_port": 8080, "disk_gib": 600},
}


@pytest.mark.parametrize("settings", CLUSTERS.values(), ids=CLUSTERS)
def test_arm_template_deployment_gives_same_resources_as_up_command(operator, settings):
    add_existing_network(operator)
    operator.write_settings(**settings)
    by_up = format_snapshot(run_up(operator))
    assert operator.run("down", "--yes", "--disk").code == 0
    response = deploy_template(operator, generate_template(operator))
    assert response.status_code == 201, response.text
    operator.azure.allowed = ("*/read",)
    operator.azure.closed_groups = (NETWORK_GROUP,)
    run_up(operator)
    assert operator.run("plan").code == 0
    assert format_snapshot(operator) == by_up


def test_service_table_reaches_the_nodes_by_up_command_and_by_arm_template(operator):
    operator.write_settings(ports=["3306"], disk_gib=64)
    content = b"[mysqld]\n"
    write_file(operator, "cluster.cnf", content)
    with (operator.folder / "cluster.toml").open("a") as file:
        file.write('[service]\nunits = "mariadb"\ndirectories = "/var/lib/mysql"\n')
        file.write('files = { "/etc/mysql/conf.d/cluster.cnf" = "cluster.cnf" }\n')
    run_up(operator)
    by_up = operator.azure.get_cloud_init_files("node2")
    (checksums,) = (file for path, file in by_up.items() if path.endswith("/setup.sha256"))
    assert f"{compute_sha256(content)}  cluster.cnf" in checksums["content"]
    assert operator.run("down", "--yes", "--disk").code == 0
    assert deploy_template(operator, generate_template(operator)).status_code == 201
    by_template = operator.azure.get_cloud_init_files("node2")
    for path in filter(re.compile(".*/setup[./]").match, by_up):
        assert by_template[path] == by_up[path]
    run_up(operator)
    assert operator.run("plan").code == 0


def test_text_of_a_script_and_of_tags_arrives_as_written(operator):
    script = f"#!/bin/sh\ncurl node1.private.corp\necho 'hostname: node1'\nPARENT={'0' * 64}\n"
    tags = {"a": "node1.public.corp", "b": "[concat('x', 'y')]", "c": "it's", "d": "[[x]"}
    operator.write_settings(setup=[write_file(operator, "setup.sh", script.encode())], tags=tags)
    first = generate_template(operator)
    assert generate_template(operator) == first
    # Even a script that quotes the placeholders of an earlier template stays as it is.
    script += f"# {first['resources'][-2]}\n# {first['variables']['firstBoot'][:60]!r}\n"
    write_file(operator, "setup.sh", script.encode())
    response = deploy_template(operator, generate_template(operator))
    assert response.ok, response.text
    operator.azure.settle()
    files = operator.azure.get_cloud_init_files("node2")
    assert files["/etc/bootstrap/setup/setup.sh"]["content"] == script
    assert files["/etc/bootstrap/first-boot/cluster.key"]["content"].strip() == operator.key
    assert operator.azure.get_custom_data("node2").startswith("#cloud-config\nhostname: node2\n")
    assert tags.items() <= operator.azure.get_resource("virtualMachines", "node2")["tags"].items()


def format_snapshot(operator):
    """Return the snapshot as text, masking the addresses that Azure picks in an existing subnet."""
    return re.sub(r"\b10\.9\.1\.\d+", "FREE", json.dumps(take_snapshot(operator), indent=1))


def test_redeployment_after_key_rotation_leaves_vms_unchanged(operator, tmp_path_factory):
    first = generate_template(operator)
    assert deploy_template(operator, first).status_code == 201
    run_up(operator)
    rotate_with_released_command(operator.state, tmp_path_factory, operator.environment)
    before = take_snapshot(operator)
    operator.write_settings(size="Standard_D2s_v5")  # Resizing would restart all nodes at once.
    second = generate_template(operator)
    assert get_cluster_identity(first) == get_cluster_identity(second)
    for template in (first, second):
        assert deploy_template(operator, template).status_code == 201
        assert operator.run("plan").code == 0
    assert "PropertyChangeNotAllowed" in deploy_template(operator, second, "Complete").text
    assert take_snapshot(operator) == before
    machine = f"{GROUP}/providers/Microsoft.Compute/virtualMachines/node2"
    send_request(operator, "DELETE", machine)
    assert deploy_template(operator, second, newNodes=["node2"]).status_code == 201
    assert operator.run("plan").code == 0


def get_cluster_identity(template):
    return template["variables"]["firstBoot"].partition(" cluster=")[2][:16]


def test_recreated_cluster_gets_new_cluster_id(operator):
    first = generate_template(operator)
    run_up(operator)
    assert operator.run("down", "--yes", "--disk").code == 0
    assert get_cluster_identity(generate_template(operator)) != get_cluster_identity(first)


def test_template_can_be_edited_to_satisfy_encryption_policy(operator):
    operator.azure.requires_encryption = True
    refused = operator.run("up", "--yes")
    assert_names(refused.output, " azure down ", "`azure template`")
    assert operator.run("down", "--yes").code == 0
    template = generate_template(operator)
    for one in template["resources"]:
        if one["type"].endswith("/virtualMachines"):
            one["properties"]["securityProfile"] = {"encryptionAtHost": True}
    assert deploy_template(operator, template).status_code == 201
    run_up(operator)
    assert operator.run("plan").code == 0


def test_deployment_without_cluster_key_creates_nothing(operator):
    template = generate_template(operator)
    (operator.state / "cluster.key").write_text("")
    response = deploy_template(operator, template)
    assert response.json()["error"]["code"] == "InvalidTemplate"
    assert operator.azure.resources == {}
