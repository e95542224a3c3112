"""Tests for parsing instance metadata and scheduled events, from mocked responses."""

import base64

import pytest
import responses
from responses.matchers import header_matcher

from agent.config.identity import Identity, fetch_identity
from agent.features.scheduled_events import ScheduledEvent, fetch_scheduled_events
from agent.util.http_client import create_session
from agent.util.http_types import RequestError

AZURE = "http://169.254.169.254/metadata"
INSTANCE_URL = f"{AZURE}/instance?api-version=2021-02-01&format=json"
BALANCER_URL = f"{AZURE}/loadbalancer?api-version=2020-10-01&format=json"
NIC = {"ipv4": {"ipAddress": [{"privateIpAddress": "10.0.0.4", "publicIpAddress": ""}]}}
INSTANCE = {
    "compute": {"name": "node1", "zone": "2"},
    "network": {"interface": [NIC]},
}


def make_balancer_document(private, front):
    pair = {"privateIpAddress": private, "frontendIpAddress": front}
    return {"loadbalancer": {"publicIpAddresses": [pair]}}


@responses.activate
def test_identity_is_fetched_with_metadata_header():
    header = [header_matcher({"Metadata": "true"})]
    responses.get(INSTANCE_URL, json=INSTANCE, match=header)
    responses.get(
        BALANCER_URL, json=make_balancer_document("10.0.0.4", "198.51.100.4"), match=header
    )
    found = fetch_identity(create_session())
    assert found == Identity("node1", "10.0.0.4", "198.51.100.4", "2")
    assert all("X-Forwarded-For" not in call.request.headers for call in responses.calls)


@responses.activate
def test_largest_possible_metadata_response_is_read():
    user_data = base64.b64encode(bytes(64 << 10)).decode()
    tags = [{"name": "n" * 512, "value": "v" * 256}] * 50
    compute = INSTANCE["compute"] | {
        "userData": user_data,
        "tags": ";".join(f"{tag['name']}:{tag['value']}" for tag in tags),
        "tagsList": tags,
    }
    responses.get(INSTANCE_URL, json=INSTANCE | {"compute": compute})
    responses.get(BALANCER_URL, json=make_balancer_document("10.0.0.4", "198.51.100.4"))
    assert fetch_identity(create_session()).name == "node1"


PUBLIC_ADDRESSES = {
    "another node's": ({"json": make_balancer_document("10.0.0.5", "198.51.100.5")}, ""),
    "in no pool": ({"status": 404}, ""),
    "broken": ({"status": 500}, ""),
    "null": ({"body": "null"}, ""),
    "no list": ({"body": '{"loadbalancer": {}}'}, ""),
    "right": ({"json": make_balancer_document("10.0.0.4", "203.0.113.7")}, "203.0.113.7"),
}


@responses.activate
@pytest.mark.parametrize(("response", "address"), PUBLIC_ADDRESSES.values(), ids=PUBLIC_ADDRESSES)
def test_vm_identity_is_fetched_even_if_load_balancer_metadata_fails(response, address):
    responses.get(INSTANCE_URL, json=INSTANCE)
    responses.get(BALANCER_URL, **response)
    found = fetch_identity(create_session())
    assert found.name == "node1"
    assert found.public_ip == address


def make_instance_response(**compute):
    return {"json": INSTANCE | {"compute": compute}}


INVALID_IDENTITIES = {
    "broken": ({"status": 500}, "status 500"),
    "moved": ({"status": 302, "headers": {"Location": "http://example.com/"}}, "status 302"),
    "not found": ({"status": 404}, "did not return the VM's name and private IP address"),
    "garbage": ({"body": "<html>"}, "not valid JSON"),
    "nested": ({"body": "[" * 100_000}, "not valid JSON"),
    "endless": ({"json": {"userData": "x" * (1 << 20)}}, "larger than 1 MB"),
    "a list": ({"body": "[]"}, "did not return the VM's name and private IP address"),
    "no name": (
        make_instance_response(zone="1"),
        "did not return the VM's name and private IP address",
    ),
    "no interface": ({"json": INSTANCE | {"network": {"interface": []}}}, "private IP address"),
    "a path as name": (
        make_instance_response(name="../../etc"),
        "invalid VM name",
    ),
    "a line in the name": (
        make_instance_response(name="node1\nnode2"),
        "invalid VM name",
    ),
}


@responses.activate
@pytest.mark.parametrize("case", INVALID_IDENTITIES)
def test_invalid_instance_metadata_raises(case):
    response, _ = INVALID_IDENTITIES[case]
    responses.get(INSTANCE_URL, **response)
    with pytest.raises(RequestError):
        fetch_identity(create_session())
    assert len(responses.calls) == 1  # A redirect is not followed.


@pytest.mark.wording
@responses.activate
@pytest.mark.parametrize(
    ("response", "reason"), INVALID_IDENTITIES.values(), ids=INVALID_IDENTITIES
)
def test_invalid_instance_metadata_is_explained(response, reason):
    responses.get(INSTANCE_URL, **response)
    with pytest.raises(RequestError, match=reason):
        fetch_identity(create_session())


EVENTS_URL = f"{AZURE}/scheduledevents?api-version=2020-07-01"


def make_event(**changes):
    """Return a scheduled event in Azure's format, without the fields that are None."""
    fields = {
        "EventId": "C7061BAC-AFDC-4513-B24B-AA5F13A16123",
        "EventStatus": "Scheduled",
        "EventType": "Freeze",
        "ResourceType": "VirtualMachine",
        "Resources": ["Node1", "node2"],
        "NotBefore": "Mon, 23 Nov 2026 22:26:58 GMT",
        "Description": "Host server is undergoing maintenance.",
        "EventSource": "Platform",
        "DurationInSeconds": 5,
    }
    return {key: value for key, value in (fields | changes).items() if value is not None}


def make_events_response(*entries):
    return {"json": {"DocumentIncarnation": 2, "Events": entries}}


FREEZE = ScheduledEvent(
    make_event()["EventId"], "Freeze", "Scheduled", ["Node1", "node2"], 5, make_event()["NotBefore"]
)
VALID_EVENTS = {
    "none": (make_events_response(), ()),
    "not found": ({"status": 404}, ()),
    "one": (make_events_response(make_event()), (FREEZE,)),
    "started": (
        make_events_response(make_event(EventStatus="Started", NotBefore="")),
        (FREEZE._replace(EventStatus="Started", NotBefore=""),),
    ),
    "without a duration": (
        make_events_response(make_event(DurationInSeconds=None)),
        (FREEZE._replace(DurationInSeconds=None),),
    ),
    "unknown duration": (
        make_events_response(make_event(DurationInSeconds=-1)),
        (FREEZE._replace(DurationInSeconds=-1),),
    ),
    "zero duration": (make_events_response(make_event(DurationInSeconds=0)), ()),
    "unknown type": (
        make_events_response(make_event(EventType="Party"), make_event()),
        (FREEZE,),
    ),
    "invalid type": (make_events_response(make_event(EventType=["Freeze"])), ()),
    "no resources": (
        make_events_response(make_event(Resources=[])),
        (FREEZE._replace(Resources=[]),),
    ),
}


@responses.activate
@pytest.mark.parametrize(("response", "found"), VALID_EVENTS.values(), ids=VALID_EVENTS)
def test_only_disruptive_scheduled_events_are_returned(response, found):
    header = [responses.matchers.header_matcher({"Metadata": "true"})]
    responses.get(EVENTS_URL, match=header, **response)
    assert fetch_scheduled_events(create_session()) == [*found]


INVALID_EVENTS = {
    "gone for a while": ({"status": 410}, "status 410"),
    "a list": ({"body": "[1]"}, "not return a valid list"),
    "no list": ({"json": {"DocumentIncarnation": 1}}, "not return a valid list"),
    "no object": (make_events_response("Freeze"), "not return a valid list"),
    "invalid resource": (
        make_events_response(make_event(Resources=[1])),
        "not return a valid list",
    ),
}


@responses.activate
@pytest.mark.parametrize("case", INVALID_EVENTS)
def test_invalid_scheduled_events_response_raises(case):
    response, _ = INVALID_EVENTS[case]
    responses.get(EVENTS_URL, **response)
    with pytest.raises(RequestError):
        fetch_scheduled_events(create_session())
    assert len(responses.calls) == 1  # A redirect is not followed.


@pytest.mark.wording
@responses.activate
@pytest.mark.parametrize(("response", "reason"), INVALID_EVENTS.values(), ids=INVALID_EVENTS)
def test_invalid_scheduled_events_response_is_explained(response, reason):
    responses.get(EVENTS_URL, **response)
    with pytest.raises(RequestError, match=reason):
        fetch_scheduled_events(create_session())
