"""The lab's metadata service is as strict as Azure's. These tests use loopback and need no root."""

import threading
import time
from base64 import b64decode
from email.utils import parsedate_to_datetime
from http.client import HTTPConnection
from itertools import count
from json import dumps, loads

import pytest

from deploy import CommandError
from deploy.cluster.plan import build_plan
from deploy.cluster.settings import Settings
from deploy.lab import LOAD_BALANCER_IP, events
from deploy.lab.metadata import MAX_REQUESTS_PER_SECOND, build_load_balancer_metadata, create_server

PLAN = build_plan(Settings(), network="127.0.0.0/24", public_network="198.51.100.0/24")
NODE1 = PLAN.nodes[0]
NODE2 = PLAN.nodes[1]
VERSION = "api-version=2021-02-01"


@pytest.fixture
def events_file(tmp_path):
    """Return the file in which scheduled events are announced."""
    return tmp_path / "events.json"


@pytest.fixture
def port(events_file):
    with create_server("127.0.0.1", 0, PLAN, events.ScheduledEvents(events_file, 0.0)) as service:
        thread = threading.Thread(target=service.serve_forever, args=(0.02,))
        thread.start()
        yield service.server_address[1]
        service.shutdown()
        thread.join()


def send_request(
    port, target, *, caller=NODE1.private_ip, method="GET", headers=None, content=None
):
    connection = HTTPConnection("127.0.0.1", port, timeout=5, source_address=(caller, 0))
    headers = {"Metadata": "true"} if headers is None else headers
    connection.request(method, target, content, headers)
    response = connection.getresponse()
    body = response.read()
    connection.close()
    return response.status, loads(body or "null")


def test_instance_metadata_returns_callers_name_and_private_address(port):
    for node in (NODE1, NODE2):
        status, document = send_request(
            port, f"/metadata/instance?{VERSION}", caller=node.private_ip
        )
        address = document["network"]["interface"][0]["ipv4"]["ipAddress"][0]
        assert status == 200
        assert document["compute"]["name"] == node.name
        assert address == {"privateIpAddress": node.private_ip, "publicIpAddress": ""}


def test_load_balancer_metadata_returns_public_address(port):
    status, document = send_request(port, f"/metadata/loadbalancer?{VERSION}")
    assert status == 200
    assert document["loadbalancer"]["publicIpAddresses"] == [
        {"frontendIpAddress": NODE1.public_ip, "privateIpAddress": NODE1.private_ip}
    ]


@pytest.mark.parametrize(
    ("frontend", "address"), [("public", LOAD_BALANCER_IP), ("internal", "127.0.0.254")]
)
def test_load_balancer_metadata_lists_inbound_rule_per_port(frontend, address):
    settings = Settings(ports=("443", "udp/5060"), frontend=frontend, http_from=())
    plan = build_plan(settings, network="127.0.0.0/24", public_network="198.51.100.0/24")
    addresses = {"frontendIpAddress": address, "privateIpAddress": NODE1.private_ip}
    assert build_load_balancer_metadata(plan, plan.nodes[0])["loadbalancer"]["inboundRules"] == [
        {**addresses, "protocol": "tcp", "frontendPort": 443, "backendPort": 443},
        {**addresses, "protocol": "udp", "frontendPort": 5060, "backendPort": 5060},
    ]


def test_fake_instance_metadata_contains_only_string_values(port):
    def iter_leaves(document):
        inner = document.values() if isinstance(document, dict) else document
        for value in inner:
            if isinstance(value, dict | list):
                yield from iter_leaves(value)
            else:
                yield value

    _, response = send_request(port, f"/metadata/instance?{VERSION}")
    assert len(b64decode(response["compute"]["userData"])) == 64 * 1024
    document = list(iter_leaves(response))
    assert len(document) > 20
    assert all(isinstance(value, str) for value in document)


@pytest.mark.parametrize(
    ("target", "headers", "message"),
    [
        (f"/metadata/instance?{VERSION}", {}, "header not specified"),
        (f"/metadata/instance?{VERSION}", {"Metadata": "false"}, "header not specified"),
        (
            f"/metadata/instance?{VERSION}",
            {"Metadata": "true", "X-Forwarded-For": "10.0.0.4"},
            "X-Forwarded-For",
        ),
        ("/metadata/instance", None, "api-version"),
        ("/metadata/instance?api-version=2021-13-01", None, "api-version"),
        (f"/metadata/instance?{VERSION}&{VERSION}", None, "twice"),
    ],
)
def test_metadata_request_with_bad_header_or_version_returns_400(port, target, headers, message):
    status, document = send_request(port, target, headers=headers)
    assert status == 400
    assert message in document["error"]


def test_unknown_path_or_unknown_caller_returns_404(port):
    assert send_request(port, f"/metadata/identity?{VERSION}")[0] == 404
    assert send_request(port, f"/metadata/instance?{VERSION}", caller="127.0.0.99")[0] == 404
    assert send_request(port, EVENTS, caller="127.0.0.99")[0] == 404
    assert approve(port, "any", caller="127.0.0.99") == 404


@pytest.mark.parametrize("method", ["POST", "PUT", "DELETE", "HEAD"])
def test_instance_metadata_returns_405_for_methods_other_than_get(port, method):
    assert send_request(port, f"/metadata/instance?{VERSION}", method=method)[0] == 405


def test_rate_limit_returns_429_only_to_the_offending_node(port):
    allowed = 0
    for allowed in count():
        if send_request(port, "/metadata/versions")[0] == 429 or allowed > 50:
            break
    assert MAX_REQUESTS_PER_SECOND <= allowed <= 50
    assert send_request(port, "/metadata/versions", caller=NODE2.private_ip)[0] == 200


# ------------------------------------------------ scheduled events

EVENTS = "/metadata/scheduledevents?api-version=2020-07-01"


def fetch_events(port, caller=NODE1.private_ip):
    status, document = send_request(port, EVENTS, caller=caller)
    assert status == 200
    return document


def approve(port, *ids, caller=NODE1.private_ip):
    content = dumps({"StartRequests": [{"EventId": each} for each in ids]})
    return send_request(port, EVENTS, method="POST", content=content, caller=caller)[0]


@pytest.mark.parametrize("kind", events.NOTICE_SECONDS)
def test_scheduled_event_is_listed_until_withdrawn(port, events_file, kind):
    assert fetch_events(port) == {"DocumentIncarnation": 1, "Events": []}
    announced = events.announce_event(events_file, "node1", kind, events.NOTICE_SECONDS[kind])
    document = fetch_events(port)
    assert document["DocumentIncarnation"] == 2
    (event,) = document["Events"]
    assert event["EventId"] == announced["EventId"]
    assert event["EventType"] == kind
    assert event["EventStatus"] == "Scheduled"
    assert event["Resources"] == ["node1"]
    left_seconds = parsedate_to_datetime(event["NotBefore"]).timestamp() - time.time()
    assert left_seconds == pytest.approx(events.NOTICE_SECONDS[kind], abs=5)
    assert fetch_events(port) == document
    assert events.withdraw_events(events_file, "node1") == 1
    assert fetch_events(port) == {"DocumentIncarnation": 3, "Events": []}


def test_scheduled_event_starts_when_approved(port, events_file):
    event = events.announce_event(events_file, "node1", "Freeze", 900)
    assert approve(port, event["EventId"]) == 200
    document = fetch_events(port)["Events"][0]
    assert document["EventStatus"] == "Started"
    assert document["NotBefore"] == ""
    assert approve(port, event["EventId"]) == 200  # Approval is idempotent.


def test_event_starts_when_its_notice_period_ends(port, events_file):
    events.announce_event(events_file, "node1", "Reboot", 0)
    events.announce_event(events_file, "node1", "Redeploy", 0.3)
    assert [event["EventStatus"] for event in fetch_events(port)["Events"]] == [
        "Started",
        "Scheduled",
    ]
    deadline = time.monotonic() + 5
    while fetch_events(port)["Events"][1]["EventStatus"] != "Started":
        assert time.monotonic() < deadline
        threading.Event().wait(0.3)  # Stay below the rate limit.


def test_node_can_see_and_approve_only_its_own_events(port, events_file):
    first = events.announce_event(events_file, "node1", "Freeze", 900)
    second = events.announce_event(events_file, "node2", "Reboot", 900)
    assert [event["EventId"] for event in fetch_events(port)["Events"]] == [first["EventId"]]
    assert [event["EventId"] for event in fetch_events(port, NODE2.private_ip)["Events"]] == [
        second["EventId"]
    ]
    assert approve(port, second["EventId"]) == 400
    assert approve(port, first["EventId"], second["EventId"]) == 400
    assert fetch_events(port)["Events"][0]["EventStatus"] == "Scheduled"
    assert events.withdraw_events(events_file, "node1") == 1
    assert fetch_events(port, NODE2.private_ip)["Events"]


def test_approving_withdrawn_event_returns_400(port, events_file):
    event = events.announce_event(events_file, "node1", "Freeze", 900)
    events.withdraw_events(events_file, "node1")
    assert approve(port, event["EventId"]) == 400


MALFORMED = ["", "{", "[]", "{}", '{"StartRequests": []}', '{"StartRequests": [{}]}']
MALFORMED += ['{"StartRequests": 1}', '{"StartRequests": [{"EventId": 1}]}', '"EventId"']


@pytest.mark.parametrize("content", MALFORMED)
def test_malformed_event_approval_returns_400(port, content):
    status, document = send_request(port, EVENTS, method="POST", content=content)
    assert status == 400
    assert "StartRequests" in document["error"]


@pytest.mark.parametrize("method", ["GET", "POST"])
@pytest.mark.parametrize(
    ("target", "headers", "message"),
    [
        (EVENTS, {}, "header not specified"),
        (EVENTS, {"Metadata": "true", "X-Forwarded-For": "10.0.0.4"}, "X-Forwarded-For"),
        ("/metadata/scheduledevents", None, "api-version"),
        ("/metadata/scheduledevents?api-version=2021-02-01", None, "api-version"),
        ("/metadata/scheduledevents?api-version=latest", None, "api-version"),
        (f"{EVENTS}&format=json", None, "only supported query parameter"),
    ],
)
def test_events_request_with_bad_header_or_version_returns_400(
    port, method, target, headers, message
):
    content = "{}" if method == "POST" else None
    status, document = send_request(port, target, method=method, headers=headers, content=content)
    assert status == 400
    assert message in document["error"]


def test_only_first_scheduled_events_response_is_delayed(events_file):
    late_seconds = 0.5
    with create_server(
        "127.0.0.1", 0, PLAN, events.ScheduledEvents(events_file, late_seconds)
    ) as service:
        thread = threading.Thread(target=service.serve_forever, args=(0.02,), daemon=True)
        thread.start()
        durations = []
        for _ in range(2):
            started_at = time.monotonic()
            fetch_events(service.server_address[1])
            durations.append(time.monotonic() - started_at)
        service.shutdown()
        thread.join()
    assert durations[0] >= late_seconds > durations[1]


@pytest.mark.parametrize(
    ("kind", "seconds", "message"),
    [
        ("Party", 1, "'Party'.* Freeze, "),
        ("Freeze", -1, "--not-before .* -1"),
    ],
)
def test_fake_scheduled_event_needs_known_type_and_non_negative_lead_time(
    events_file, kind, seconds, message
):
    with pytest.raises(CommandError, match=message):
        events.announce_event(events_file, "node1", kind, seconds)
