"""Helpers that generate an ARM template and deploy it as a pipeline would."""

import json

from tests.azure.support.fake_azure.azure import SUBSCRIPTION
from tests.azure.support.fake_azure.operator import NAME
from tests.azure.support.helpers import send_request
from tests.support.printed_lines import paste_printed_lines

GROUP = f"/subscriptions/{SUBSCRIPTION}/resourceGroups/{NAME}"


def run_template(operator):
    """Run `azure template`, after adding the lines that it needs for a running cluster."""
    outcome = operator.run("template")
    if "omits settings" in outcome.output:
        names = paste_printed_lines(outcome.output, operator.folder / "cluster.toml")
        assert names <= {"image", "http_from", "cluster_port"}, outcome.output
        outcome = operator.run("template")
    return outcome.expect_success()


def generate_template(operator):
    """Run `azure template`, check that it omits the cluster key, and return the template."""
    output = run_template(operator)
    assert operator.key not in output
    return json.JSONDecoder().raw_decode(output, output.index("{\n"))[0]  # Skip any notice.


def deploy_template(operator, template, mode="Incremental", **more):
    """Deploy a template with the cluster key as a parameter, and return the response."""
    group = operator.azure.groups.get(NAME, {"location": "swedencentral", "tags": {}})
    send_request(operator, "PUT", GROUP, {key: group[key] for key in ("location", "tags")})
    parameters = {"clusterKey": {"value": f"{operator.key}\n"}}
    parameters |= {name: {"value": value} for name, value in more.items()}
    body = {"properties": {"mode": mode, "template": template, "parameters": parameters}}
    path = f"{GROUP}/providers/Microsoft.Resources/deployments/main"
    return send_request(operator, "PUT", path, body, version="2025-04-01")
