"""Tests that the fake answers as Azure did in the recordings of `fake_azure/facts.json`."""

import json
import time
from pathlib import Path

import pytest
import requests

from deploy.azure.resources import ResourceGroupScope
from tests.azure.support.fake_azure.azure import SUBSCRIPTION
from tests.azure.support.fake_azure.operator import NAME
from tests.azure.support.fake_azure.server import TOKEN
from tests.azure.support.helpers import (
    ACCOUNT,
    ADDRESS,
    BALANCER,
    FIREWALL,
    NETWORK,
    NIC,
    SCOPE,
    VM,
    build_creation_body,
    get_planned_resource,
    send_request,
)

FACTS = json.loads((Path(__file__).parent / "support" / "fake_azure" / "facts.json").read_text())
RECORDED_HEADERS = (
    "Azure-AsyncNotification",
    "Azure-AsyncOperation",
    "ETag",
    "Location",
    "Retry-After",
    "X-Ms-Failure-Cause",
)
"""The headers whose presence the recordings cover."""

RESOURCE_KEYS = (NETWORK, FIREWALL, ADDRESS, BALANCER, NIC, VM, ACCOUNT)
MISSING_GROUP = ResourceGroupScope(SUBSCRIPTION, "no-such-group")
GROUP = f"/subscriptions/{SUBSCRIPTION}/resourcegroups/{NAME}"


def list_recorded_headers(response):
    return [name for name in RECORDED_HEADERS if name in response.headers]


def get_resource_path(key, scope=SCOPE):
    resource = get_planned_resource(key)
    return scope.format_resource_id(resource.kind, resource.name)


def get_provisioning_state(response):
    return response.json()["properties"]["provisioningState"] if response.content else None


def put_and_summarize(operator, key, body=None):
    response = send_request(
        operator, "PUT", get_resource_path(key), body or build_creation_body(key)
    )
    return {
        "status": response.status_code,
        "state": get_provisioning_state(response),
        "headers": list_recorded_headers(response),
    }


def iter_key_paths(value, path=""):
    """Yield the dotted path of every key in a JSON value."""
    if isinstance(value, dict):
        for key, inner in value.items():
            key_path = f"{path}.{key}" if path else key
            yield key_path
            yield from iter_key_paths(inner, key_path)
    elif isinstance(value, list):
        for inner in value:
            yield from iter_key_paths(inner, f"{path}[]")


def flatten_recorded_keys(groups):
    """Return the dotted paths of recorded keys, which are grouped by their parent."""
    return {f"{path}.{name}" if path else name for path, names in groups.items() for name in names}


@pytest.mark.parametrize("key", RESOURCE_KEYS)
def test_fake_azure_answers_put_requests_like_real_azure(standing, key):
    operator = standing
    before = operator.azure.resources.pop(get_resource_path(key).lower())
    default = FACTS["puts of network resources"]
    facts = FACTS["resources"][get_planned_resource(key).kind].get("puts", default)
    assert put_and_summarize(operator, key) in facts
    if key == NIC:
        return  # There is no recording of an update to an interface.
    wait_until_provisioned(operator, key)
    body = operator.azure.render(before) if key == VM else build_creation_body(key)
    assert put_and_summarize(operator, key, body) in facts


def wait_until_provisioned(operator, key):
    deadline = time.monotonic() + 60
    while (
        get_provisioning_state(send_request(operator, "GET", get_resource_path(key))) != "Succeeded"
    ):
        assert time.monotonic() < deadline


@pytest.mark.parametrize("key", RESOURCE_KEYS)
def test_fake_azure_returns_same_resource_fields_as_real_azure(standing, key):
    facts = FACTS["resources"][get_planned_resource(key).kind]
    response = send_request(standing, "GET", get_resource_path(key))
    actual = set(iter_key_paths(response.json()))
    sent = set(iter_key_paths(build_creation_body(key))) - {"properties.osProfile.customData"}
    assert flatten_recorded_keys(facts["keys"]) - actual == set()
    assert (
        actual
        - flatten_recorded_keys(facts["keys"])
        - flatten_recorded_keys(facts["unrecorded"])
        - sent
        == set()
    )
    assert list_recorded_headers(response) == facts["get_headers"]


def test_fake_resource_group_and_blob_service_have_same_fields_as_real_azure(standing):
    group = send_request(standing, "GET", GROUP).json()
    assert {
        key for key in iter_key_paths(group) if not key.startswith("tags.")
    } == flatten_recorded_keys(FACTS["group"]["keys"])
    blobs = send_request(
        standing, "GET", f"{get_resource_path(ACCOUNT)}/blobServices/default"
    ).json()
    more = {"properties.staticWebsite.indexDocument"}  # Present only if the web site is enabled.
    assert set(iter_key_paths(blobs)) - more == flatten_recorded_keys(FACTS["blob service"]["keys"])


def test_fake_azure_answers_vm_deletion_like_real_azure(standing):
    response = send_request(standing, "DELETE", get_resource_path(VM))
    recorded = FACTS["resources"]["virtual machine"]["delete"]
    assert {"status": response.status_code, "headers": list_recorded_headers(response)} == recorded
    assert response.content == b""


# ---------------------------------------------------------------- long-running operations


def poll_operation(operator, url):
    token = {"Authorization": f"Bearer {TOKEN}"}
    return requests.get(url, headers=token, verify=str(operator.certificate), timeout=60)


def start_operation(operator, provider):
    """Start an operation of a resource provider, and return the URL to poll."""
    if provider == "a group":
        return str(send_request(operator, "DELETE", GROUP).headers["Location"])
    key = {"Microsoft.Network": NETWORK, "Microsoft.Compute": VM, "Microsoft.Storage": ACCOUNT}[
        provider
    ]
    operator.azure.resources.pop(get_resource_path(key).lower())
    response = send_request(operator, "PUT", get_resource_path(key), build_creation_body(key))
    return str(response.headers.get("Azure-AsyncOperation") or response.headers["Location"])


@pytest.mark.parametrize("provider", sorted({fact["of"] for fact in FACTS["polls"]}))
def test_fake_azure_answers_operation_polling_like_real_azure(standing, provider):
    standing.azure.operation_seconds = 3600
    url = start_operation(standing, provider)
    for fact in (fact for fact in FACTS["polls"] if fact["of"] == provider):
        if fact["ended"]:
            standing.azure.end_operations()
        response = poll_operation(standing, url)
        assert response.status_code == fact["status"]
        assert list_recorded_headers(response) == fact["headers"]
        if fact["body"] is None:
            assert response.content == b""
        elif fact["body"] == "the resource":
            assert response.json()["id"] == get_resource_path(ACCOUNT)
        else:
            assert fact["body"].items() <= response.json().items()
            assert sorted(response.json()) == fact["keys"]


# ---------------------------------------------------------------- errors


def put_while_updating(operator, key, named):
    """Send the resource `key` while the resource `named` is still being updated."""
    state = operator.azure.resources[get_resource_path(named).lower()]["properties"]
    state["provisioningState"] = "Updating"
    return send_request(operator, "PUT", get_resource_path(key), build_creation_body(key))


def put_balancer_with_missing_address(operator):
    body = build_creation_body(BALANCER)
    frontend = body["properties"]["frontendIPConfigurations"][0]["properties"]
    frontend["publicIPAddress"]["id"] = SCOPE.format_resource_id("public address", "nowhere")
    return send_request(operator, "PUT", get_resource_path(BALANCER), body)


SITUATIONS = {
    "GET in a missing group": lambda o: send_request(
        o, "GET", get_resource_path(NETWORK, MISSING_GROUP)
    ),
    "DELETE in a missing group": lambda o: send_request(
        o, "DELETE", get_resource_path(VM, MISSING_GROUP)
    ),
    "GET of a missing resource": lambda o: send_request(o, "GET", get_resource_path(NETWORK) + "s"),
    "a blob service without its account": lambda o: send_request(
        o, "GET", f"{get_resource_path(ACCOUNT)}s/blobServices/default"
    ),
    "a group in an unknown region": lambda o: send_request(
        o, "PUT", f"{GROUP}2", {"location": "BadLocation"}
    ),
    "a load balancer references a missing address": put_balancer_with_missing_address,
    "a load balancer references an address that is not ready": lambda o: put_while_updating(
        o, BALANCER, "public address loadBalancerPublicIp"
    ),
    "an interface references a subnet that is not ready": lambda o: put_while_updating(
        o, NIC, NETWORK
    ),
    "PUT of a network that is being updated": lambda o: put_while_updating(o, NETWORK, NETWORK),
    "an account with a bad name": lambda o: send_request(
        o,
        "PUT",
        SCOPE.format_resource_id("storage account", "Bad-Name"),
        build_creation_body(ACCOUNT),
    ),
    "an account of an unsupported kind": lambda o: send_request(
        o, "PUT", get_resource_path(ACCOUNT), build_creation_body(ACCOUNT) | {"kind": "Storage"}
    ),
}


def test_every_recorded_error_has_a_test_case():
    assert list(FACTS["refusals"]) == list(SITUATIONS)


@pytest.mark.parametrize("situation", SITUATIONS)
def test_fake_azure_returns_same_errors_as_real_azure(standing, situation):
    response = SITUATIONS[situation](standing)
    error = response.json()["error"]
    assert {
        "status": response.status_code,
        "code": error["code"],
        "details": [detail["code"] for detail in error.get("details", [])],
        "headers": list_recorded_headers(response),
    } == FACTS["refusals"][situation]
    assert error["message"]


def test_fake_azure_creates_and_deletes_resource_groups_like_real_azure(operator):
    body = {"location": "westeurope"}
    puts = [send_request(operator, "PUT", GROUP, body) for _ in range(2)]
    actual = [
        {"status": response.status_code, "headers": list_recorded_headers(response)}
        for response in puts
    ]
    assert actual == FACTS["group"]["puts"]
    deletion = send_request(operator, "DELETE", GROUP)
    actual_deletion = {"status": deletion.status_code, "headers": list_recorded_headers(deletion)}
    assert actual_deletion == FACTS["group"]["delete"]
