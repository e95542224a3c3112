"""`azure template`: what a pipeline makes of it is what `azure up` makes."""

import json
import re

import pytest

from tests.azure.support.fake_azure.azure import SUBSCRIPTION
from tests.azure.support.fake_azure.operator import NAME
from tests.azure.support.helpers import made, send, snapshot
from tests.azure.test_company import INSIDE
from tests.azure.test_releases import on_cluster
from tests.azure.test_service import NETWORKS, SUBNET, network_of_others

GROUP = f"/subscriptions/{SUBSCRIPTION}/resourceGroups/{NAME}"
CLUSTERS = {
    "in the open": {"tags": {"odd": "[it's]", "half": "[it's] so"}, "cluster_port": 8080},
    "inside": {**INSIDE, "subnet": SUBNET, "frontend": "internal", "web_site": "private"},
    "five": {**INSIDE, "nodes": 5, "cluster_port": 8080, "disk_gib": 600},
}


def printed(operator):
    """The template; the cluster's key is not in it."""
    output = operator.run("template").done()
    assert operator.key not in output
    return json.JSONDecoder().raw_decode(output)[0]


def deployed(operator, template, mode="Incremental", **more):
    """What a pipeline does with the file, and a key from its vault."""
    there = operator.azure.groups.get(NAME, {"location": "swedencentral", "tags": {}})
    send(operator, "PUT", GROUP, {key: there[key] for key in ("location", "tags")})
    parameters = {"clusterKey": {"value": f"{operator.key}\n"}}
    parameters |= {name: {"value": value} for name, value in more.items()}
    body = {"properties": {"mode": mode, "template": template, "parameters": parameters}}
    path = f"{GROUP}/providers/Microsoft.Resources/deployments/main"
    return send(operator, "PUT", path, body, version="2025-04-01")


@pytest.mark.parametrize("settings", CLUSTERS.values(), ids=CLUSTERS)
def test_a_pipeline_and_an_up_that_may_only_read_make_what_an_up_makes(operator, settings):
    network_of_others(operator)
    operator.settings(**settings)
    by_up = everything(made(operator))
    assert operator.run("down", "--yes", "--disk").code == 0
    answer = deployed(operator, printed(operator))
    assert answer.status_code == 201, answer.text
    operator.azure.allowed, operator.azure.closed_groups = ("*/read",), (NETWORKS,)
    made(operator)
    assert operator.run("plan").code == 0
    assert everything(operator) == by_up


def everything(operator):
    """What exists; in the subnet of others Azure gives whichever address is free."""
    return re.sub(r"\b10\.9\.1\.\d+", "FREE", json.dumps(snapshot(operator), indent=1))


def test_a_second_deployment_leaves_machines_alone_and_takes_a_rotated_key(operator):
    first = printed(operator)
    assert deployed(operator, first).status_code == 201
    made(operator)
    on_cluster(operator, "keys", "rotate")
    before = snapshot(operator)
    operator.settings(size="Standard_D2s_v5")  # in place, it would restart all nodes at once
    second = printed(operator)
    assert identity(first) == identity(second)
    for template in (first, second):
        assert deployed(operator, template).status_code == 201
        assert operator.run("plan").code == 0
    assert "PropertyChangeNotAllowed" in deployed(operator, second, "Complete").text
    assert snapshot(operator) == before
    machine = f"{GROUP}/providers/Microsoft.Compute/virtualMachines/node2"
    send(operator, "DELETE", machine)
    assert deployed(operator, second, newNodes=["node2"]).status_code == 201
    assert operator.run("plan").code == 0


def identity(template):
    return template["variables"]["firstBoot"].partition(" cluster=")[2][:16]


def test_a_new_cluster_has_another_identity(operator):
    first = printed(operator)
    made(operator)
    assert operator.run("down", "--yes", "--disk").code == 0
    assert identity(printed(operator)) != identity(first)


def test_what_a_policy_wants_of_machines_can_be_added_to_the_template(operator):
    operator.azure.encryption_demanded = True
    refused = operator.run("up", "--yes")
    assert "to the output of `azure template`, and deploy that." in refused.output
    assert operator.run("down", "--yes").code == 0
    template = printed(operator)
    for one in template["resources"]:
        if one["type"].endswith("/virtualMachines"):
            one["properties"]["securityProfile"] = {"encryptionAtHost": True}
    assert deployed(operator, template).status_code == 201
    made(operator)
    assert operator.run("plan").code == 0


def test_a_deployment_without_the_key_is_refused_whole(operator):
    template = printed(operator)
    (operator.state / "cluster.key").write_text("")
    answer = deployed(operator, template)
    assert answer.json()["error"]["code"] == "InvalidTemplate"
    assert operator.azure.resources == {}
