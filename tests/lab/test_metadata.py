"""The lab's metadata service is as strict as Azure's: asked over loopback, no root needed."""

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
NODE1, NODE2 = PLAN.nodes[0], PLAN.nodes[1]
VERSION = "api-version=2021-02-01"


@pytest.fixture
def file(tmp_path):
    """Where events are announced."""
    return tmp_path / "events.json"


@pytest.fixture
def port(file):
    with create_server("127.0.0.1", 0, PLAN, events.ScheduledEvents(file, 0.0)) as service:
        thread = threading.Thread(target=service.serve_forever, args=(0.02,))
        thread.start()
        yield service.server_address[1]
        service.shutdown()
        thread.join()


def ask(port, target, *, caller=NODE1.private_ip, verb="GET", headers=None, content=None):
    connection = HTTPConnection("127.0.0.1", port, timeout=5, source_address=(caller, 0))
    headers = {"Metadata": "true"} if headers is None else headers
    connection.request(verb, target, content, headers)
    answer = connection.getresponse()
    body = answer.read()
    connection.close()
    return answer.status, loads(body or "null")


def test_each_node_learns_its_own_name_and_private_address(port):
    for node in (NODE1, NODE2):
        status, found = ask(port, f"/metadata/instance?{VERSION}", caller=node.private_ip)
        address = found["network"]["interface"][0]["ipv4"]["ipAddress"][0]
        assert (status, found["compute"]["name"]) == (200, node.name)
        assert address == {"privateIpAddress": node.private_ip, "publicIpAddress": ""}


def test_the_public_address_is_the_load_balancers_to_tell(port):
    status, found = ask(port, f"/metadata/loadbalancer?{VERSION}")
    assert status == 200
    assert found["loadbalancer"]["publicIpAddresses"] == [
        {"frontendIpAddress": NODE1.public_ip, "privateIpAddress": NODE1.private_ip}
    ]


@pytest.mark.parametrize(
    ("frontend", "address"), [("public", LOAD_BALANCER_IP), ("internal", "127.0.0.254")]
)
def test_what_is_forwarded_to_a_node_is_told_by_port_in_azures_own_words(frontend, address):
    settings = Settings(ports=("443", "udp/5060"), frontend=frontend, http_from=())
    plan = build_plan(settings, network="127.0.0.0/24", public_network="198.51.100.0/24")
    to = {"frontendIpAddress": address, "privateIpAddress": NODE1.private_ip}
    assert build_load_balancer_metadata(plan, plan.nodes[0])["loadbalancer"]["inboundRules"] == [
        {**to, "protocol": "tcp", "frontendPort": 443, "backendPort": 443},
        {**to, "protocol": "udp", "frontendPort": 5060, "backendPort": 5060},
    ]


def test_an_answer_has_only_strings_and_is_as_large_as_azures_can_be_with_user_data(port):
    def values(found):
        inner = found.values() if isinstance(found, dict) else found
        for value in inner:
            if isinstance(value, dict | list):
                yield from values(value)
            else:
                yield value

    _, answer = ask(port, f"/metadata/instance?{VERSION}")
    assert len(b64decode(answer["compute"]["userData"])) == 64 * 1024
    found = list(values(answer))
    assert len(found) > 20
    assert all(isinstance(value, str) for value in found)


@pytest.mark.parametrize(
    ("target", "headers", "says"),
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
def test_a_bad_request_is_refused_with_400(port, target, headers, says):
    status, found = ask(port, target, headers=headers)
    assert status == 400
    assert says in found["error"]


def test_what_does_not_exist_is_404_and_so_is_everything_for_a_stranger(port):
    assert ask(port, f"/metadata/identity?{VERSION}")[0] == 404
    assert ask(port, f"/metadata/instance?{VERSION}", caller="127.0.0.99")[0] == 404
    assert ask(port, EVENTS, caller="127.0.0.99")[0] == 404
    assert approve(port, "any", caller="127.0.0.99") == 404


@pytest.mark.parametrize("verb", ["POST", "PUT", "DELETE", "HEAD"])
def test_another_verb_is_405(port, verb):
    assert ask(port, f"/metadata/instance?{VERSION}", verb=verb)[0] == 405


def test_a_node_that_asks_too_often_gets_429_and_its_peer_does_not(port):
    allowed = 0
    for allowed in count():
        if ask(port, "/metadata/versions")[0] == 429 or allowed > 50:
            break
    assert MAX_REQUESTS_PER_SECOND <= allowed <= 50
    assert ask(port, "/metadata/versions", caller=NODE2.private_ip)[0] == 200


# ------------------------------------------------ scheduled events

EVENTS = "/metadata/scheduledevents?api-version=2020-07-01"


def events_of(port, caller=NODE1.private_ip):
    status, found = ask(port, EVENTS, caller=caller)
    assert status == 200
    return found


def approve(port, *ids, caller=NODE1.private_ip):
    content = dumps({"StartRequests": [{"EventId": each} for each in ids]})
    return ask(port, EVENTS, verb="POST", content=content, caller=caller)[0]


@pytest.mark.parametrize("kind", events.NOTICE_SECONDS)
def test_an_event_is_told_with_the_notice_of_its_kind_until_it_is_over(port, file, kind):
    assert events_of(port) == {"DocumentIncarnation": 1, "Events": []}
    announced = events.announce_event(file, "node1", kind, events.NOTICE_SECONDS[kind])
    found = events_of(port)
    assert found["DocumentIncarnation"] == 2
    (event,) = found["Events"]
    assert (event["EventId"], event["EventType"]) == (announced["EventId"], kind)
    assert (event["EventStatus"], event["Resources"]) == ("Scheduled", ["node1"])
    left_seconds = parsedate_to_datetime(event["NotBefore"]).timestamp() - time.time()
    assert left_seconds == pytest.approx(events.NOTICE_SECONDS[kind], abs=5)
    assert events_of(port) == found
    assert events.withdraw_events(file, "node1") == 1
    assert events_of(port) == {"DocumentIncarnation": 3, "Events": []}


def test_an_approved_event_begins_and_says_no_time_any_more(port, file):
    event = events.announce_event(file, "node1", "Freeze", 900)
    assert approve(port, event["EventId"]) == 200
    found = events_of(port)["Events"][0]
    assert (found["EventStatus"], found["NotBefore"]) == ("Started", "")
    assert approve(port, event["EventId"]) == 200  # as often as anybody likes


def test_an_event_begins_at_its_time_and_one_without_notice_at_once(port, file):
    events.announce_event(file, "node1", "Reboot", 0)
    events.announce_event(file, "node1", "Redeploy", 0.3)
    assert [event["EventStatus"] for event in events_of(port)["Events"]] == ["Started", "Scheduled"]
    deadline = time.monotonic() + 5
    while events_of(port)["Events"][1]["EventStatus"] != "Started":
        assert time.monotonic() < deadline
        threading.Event().wait(0.3)  # and no more often than it is allowed


def test_of_two_nodes_at_once_each_is_told_its_own_and_can_approve_no_other(port, file):
    first = events.announce_event(file, "node1", "Freeze", 900)
    second = events.announce_event(file, "node2", "Reboot", 900)
    assert [event["EventId"] for event in events_of(port)["Events"]] == [first["EventId"]]
    assert [event["EventId"] for event in events_of(port, NODE2.private_ip)["Events"]] == [
        second["EventId"]
    ]
    assert approve(port, second["EventId"]) == 400
    assert approve(port, first["EventId"], second["EventId"]) == 400
    assert events_of(port)["Events"][0]["EventStatus"] == "Scheduled"
    assert events.withdraw_events(file, "node1") == 1
    assert events_of(port, NODE2.private_ip)["Events"]


def test_an_event_that_is_over_can_not_be_approved(port, file):
    event = events.announce_event(file, "node1", "Freeze", 900)
    events.withdraw_events(file, "node1")
    assert approve(port, event["EventId"]) == 400


MALFORMED = ["", "{", "[]", "{}", '{"StartRequests": []}', '{"StartRequests": [{}]}']
MALFORMED += ['{"StartRequests": 1}', '{"StartRequests": [{"EventId": 1}]}', '"EventId"']


@pytest.mark.parametrize("content", MALFORMED)
def test_a_malformed_approval_is_400(port, content):
    status, found = ask(port, EVENTS, verb="POST", content=content)
    assert (status, "StartRequests" in found["error"]) == (400, True)


@pytest.mark.parametrize("verb", ["GET", "POST"])
@pytest.mark.parametrize(
    ("target", "headers", "says"),
    [
        (EVENTS, {}, "header not specified"),
        (EVENTS, {"Metadata": "true", "X-Forwarded-For": "10.0.0.4"}, "X-Forwarded-For"),
        ("/metadata/scheduledevents", None, "api-version"),
        ("/metadata/scheduledevents?api-version=2021-02-01", None, "api-version"),
        ("/metadata/scheduledevents?api-version=latest", None, "api-version"),
        (f"{EVENTS}&format=json", None, "api-version alone"),
    ],
)
def test_a_bad_request_for_events_is_refused_with_400(port, verb, target, headers, says):
    content = "{}" if verb == "POST" else None
    status, found = ask(port, target, verb=verb, headers=headers, content=content)
    assert status == 400
    assert says in found["error"]


def test_the_first_answer_of_all_is_late_and_the_next_ones_are_not(file):
    late_seconds = 0.5
    with create_server("127.0.0.1", 0, PLAN, events.ScheduledEvents(file, late_seconds)) as service:
        thread = threading.Thread(target=service.serve_forever, args=(0.02,), daemon=True)
        thread.start()
        took = []
        for _ in range(2):
            began = time.monotonic()
            events_of(service.server_address[1])
            took.append(time.monotonic() - began)
        service.shutdown()
        thread.join()
    assert took[0] >= late_seconds > took[1]


@pytest.mark.parametrize(
    ("kind", "seconds", "says"),
    [("Party", 1, "'Party': use one of Freeze, "), ("Freeze", -1, "not before -1 s: use 0 to ")],
)
def test_what_azure_never_announces_is_refused(file, kind, seconds, says):
    with pytest.raises(CommandError, match=says):
        events.announce_event(file, "node1", kind, seconds)
