"""Helpers that generate an ARM template and deploy it as a pipeline would."""

import json

from tests.azure.support.fake_azure.azure import SUBSCRIPTION
from tests.azure.support.fake_azure.operator import NAME
from tests.azure.support.helpers import send_request

GROUP = f"/subscriptions/{SUBSCRIPTION}/resourceGroups/{NAME}"


def generate_template(operator):
    """Run `azure template`, check that it omits the cluster key, and return the template."""
    output = operator.run("template").expect_success()
    assert operator.key not in output
    return json.JSONDecoder().raw_decode(output)[0]


def deploy_template(operator, template, mode="Incremental", **more):
    """Deploy a template with the cluster key as a parameter, and return the response."""
    group = operator.azure.groups.get(NAME, {"location": "swedencentral", "tags": {}})
    send_request(operator, "PUT", GROUP, {key: group[key] for key in ("location", "tags")})
    parameters = {"clusterKey": {"value": f"{operator.key}\n"}}
    parameters |= {name: {"value": value} for name, value in more.items()}
    body = {"properties": {"mode": mode, "template": template, "parameters": parameters}}
    path = f"{GROUP}/providers/Microsoft.Resources/deployments/main"
    return send_request(operator, "PUT", path, body, version="2025-04-01")
