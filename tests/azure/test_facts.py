"""The fake of Azure answers as Azure did in recordings: `fake_azure/facts.json` has them."""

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
    creation,
    send,
    wanted,
)

FACTS = json.loads((Path(__file__).parent / "support" / "fake_azure" / "facts.json").read_text())
TOLD = (
    "Azure-AsyncNotification",
    "Azure-AsyncOperation",
    "ETag",
    "Location",
    "Retry-After",
    "X-Ms-Failure-Cause",
)
"""The headers that the facts are about."""

EVERY = (NETWORK, FIREWALL, ADDRESS, BALANCER, NIC, VM, ACCOUNT)
NOWHERE = ResourceGroupScope(SUBSCRIPTION, "no-such-group")
GROUP = f"/subscriptions/{SUBSCRIPTION}/resourcegroups/{NAME}"


def headers(answer):
    return [name for name in TOLD if name in answer.headers]


def path_of(key, scope=SCOPE):
    resource = wanted(key)
    return scope.format_resource_id(resource.kind, resource.name)


def state_of(answer):
    return answer.json()["properties"]["provisioningState"] if answer.content else None


def put(operator, key, body=None):
    answer = send(operator, "PUT", path_of(key), body or creation(key))
    return {
        "status": answer.status_code,
        "state": state_of(answer),
        "headers": headers(answer),
    }


def keys(value, path=""):
    """Every key of a body, with the path that leads to it."""
    if isinstance(value, dict):
        for key, inner in value.items():
            own = f"{path}.{key}" if path else key
            yield own
            yield from keys(inner, own)
    elif isinstance(value, list):
        for inner in value:
            yield from keys(inner, f"{path}[]")


def listed(groups):
    """The facts' keys, with their paths."""
    return {f"{path}.{name}" if path else name for path, names in groups.items() for name in names}


@pytest.mark.parametrize("key", EVERY)
def test_a_resource_is_created_and_changed_with_a_recorded_status_state_and_headers(standing, key):
    operator = standing
    before = operator.azure.resources.pop(path_of(key).lower())
    usual = FACTS["puts of network resources"]
    facts = FACTS["resources"][wanted(key).kind].get("puts", usual)
    assert put(operator, key) in facts
    if key == NIC:
        return  # nobody has recorded how one is changed
    settle(operator, key)
    body = operator.azure.shown(before) if key == VM else creation(key)
    assert put(operator, key, body) in facts


def settle(operator, key):
    """Wait until the fake has ended what it does to a resource."""
    deadline = time.monotonic() + 60
    while state_of(send(operator, "GET", path_of(key))) != "Succeeded":
        assert time.monotonic() < deadline


@pytest.mark.parametrize("key", EVERY)
def test_a_resource_tells_the_recorded_keys_and_no_others(standing, key):
    facts = FACTS["resources"][wanted(key).kind]
    answer = send(standing, "GET", path_of(key))
    told = set(keys(answer.json()))
    sent = set(keys(creation(key))) - {"properties.osProfile.customData"}
    assert listed(facts["keys"]) - told == set()
    assert told - listed(facts["keys"]) - listed(facts["unrecorded"]) - sent == set()
    assert headers(answer) == facts["get_headers"]


def test_a_group_and_a_blob_service_tell_the_recorded_keys(standing):
    group = send(standing, "GET", GROUP).json()
    assert {key for key in keys(group) if not key.startswith("tags.")} == listed(
        FACTS["group"]["keys"]
    )
    blobs = send(standing, "GET", f"{path_of(ACCOUNT)}/blobServices/default").json()
    more = {"properties.staticWebsite.indexDocument"}  # only where it is switched on
    assert set(keys(blobs)) - more == listed(FACTS["blob service"]["keys"])


def test_the_deletion_of_a_machine_begins_with_the_recorded_status_and_headers(standing):
    answer = send(standing, "DELETE", path_of(VM))
    recorded = FACTS["resources"]["virtual machine"]["delete"]
    assert {"status": answer.status_code, "headers": headers(answer)} == recorded
    assert answer.content == b""


# ---------------------------------------------------------------- how an operation goes


def polled(operator, url):
    """What an operation's address says."""
    token = {"Authorization": f"Bearer {TOKEN}"}
    return requests.get(url, headers=token, verify=str(operator.certificate), timeout=60)


def begun(operator, who):
    """Begin an operation of somebody's; returns where to ask how it goes."""
    if who == "a group":
        return str(send(operator, "DELETE", GROUP).headers["Location"])
    key = {"Microsoft.Network": NETWORK, "Microsoft.Compute": VM, "Microsoft.Storage": ACCOUNT}[who]
    operator.azure.resources.pop(path_of(key).lower())
    answer = send(operator, "PUT", path_of(key), creation(key))
    return str(answer.headers.get("Azure-AsyncOperation") or answer.headers["Location"])


@pytest.mark.parametrize("who", sorted({fact["of"] for fact in FACTS["polls"]}))
def test_an_operation_tells_how_it_goes_as_recorded(standing, who):
    standing.azure.operation_seconds = 3600
    url = begun(standing, who)
    for fact in (fact for fact in FACTS["polls"] if fact["of"] == who):
        if fact["ended"]:
            standing.azure.end_operations()
        answer = polled(standing, url)
        assert (answer.status_code, headers(answer)) == (fact["status"], fact["headers"])
        if fact["body"] is None:
            assert answer.content == b""
        elif fact["body"] == "the resource":
            assert answer.json()["id"] == path_of(ACCOUNT)
        else:
            assert fact["body"].items() <= answer.json().items()
            assert sorted(answer.json()) == fact["keys"]


# ---------------------------------------------------------------- refusals


def named_too_early(operator, key, named):
    """A resource is sent that names one at which Azure is at work."""
    state = operator.azure.resources[path_of(named).lower()]["properties"]
    state["provisioningState"] = "Updating"
    return send(operator, "PUT", path_of(key), creation(key))


def balancer_without_its_address(operator):
    body = creation(BALANCER)
    frontend = body["properties"]["frontendIPConfigurations"][0]["properties"]
    frontend["publicIPAddress"]["id"] = SCOPE.format_resource_id("public address", "nowhere")
    return send(operator, "PUT", path_of(BALANCER), body)


SITUATIONS = {
    "what is read is in no group": lambda o: send(o, "GET", path_of(NETWORK, NOWHERE)),
    "what is deleted is in no group": lambda o: send(o, "DELETE", path_of(VM, NOWHERE)),
    "what is read is not there": lambda o: send(o, "GET", path_of(NETWORK) + "s"),
    "a blob service without its account": lambda o: send(
        o, "GET", f"{path_of(ACCOUNT)}s/blobServices/default"
    ),
    "a group in no region": lambda o: send(o, "PUT", f"{GROUP}2", {"location": "BadLocation"}),
    "a load balancer names an address that is not there": balancer_without_its_address,
    "a load balancer names an address that is not ready": lambda o: named_too_early(
        o, BALANCER, "public address loadBalancerPublicIp"
    ),
    "an interface names a subnet that is not ready": lambda o: named_too_early(o, NIC, NETWORK),
    "a network is changed that is being changed": lambda o: named_too_early(o, NETWORK, NETWORK),
    "an account with a bad name": lambda o: send(
        o, "PUT", SCOPE.format_resource_id("storage account", "Bad-Name"), creation(ACCOUNT)
    ),
    "an account of a kind that does not fit": lambda o: send(
        o, "PUT", path_of(ACCOUNT), creation(ACCOUNT) | {"kind": "Storage"}
    ),
}


def test_every_recorded_refusal_has_its_situation():
    assert list(FACTS["refusals"]) == list(SITUATIONS)


@pytest.mark.parametrize("situation", SITUATIONS)
def test_a_refusal_is_worded_as_recorded(standing, situation):
    answer = SITUATIONS[situation](standing)
    error = answer.json()["error"]
    assert {
        "status": answer.status_code,
        "code": error["code"],
        "details": [detail["code"] for detail in error.get("details", [])],
        "headers": headers(answer),
    } == FACTS["refusals"][situation]
    assert error["message"]


def test_a_group_is_created_changed_and_deleted_as_recorded(operator):
    body = {"location": "westeurope"}
    puts = [send(operator, "PUT", GROUP, body) for _ in range(2)]
    told = [{"status": answer.status_code, "headers": headers(answer)} for answer in puts]
    assert told == FACTS["group"]["puts"]
    deletion = send(operator, "DELETE", GROUP)
    told_last = {"status": deletion.status_code, "headers": headers(deletion)}
    assert told_last == FACTS["group"]["delete"]
