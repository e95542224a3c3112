"""Tests for Azure's scheduled events: handing over the role, approving and recovering."""

import json
import re
from dataclasses import replace
from email.utils import formatdate
from itertools import pairwise

import pytest

from agent.protocol.rank import Rank, Tier
from agent.util.clocks import read_boot_clock
from tests.agent.support.patch_agent import agent_clock
from tests.agent.support.world import EVENTS
from tests.support.http_server import SILENT, Page

EVENT_PENDING_RANK = Rank(Tier.LAST_RESORT, 0, 0)


@pytest.fixture
def world(world):
    """Return active node1. node2 takes over as soon as the role is free."""
    world.start_as_active()
    set_peer_taking_over(world, "node2")
    return world


def set_peer_taking_over(world, peer):
    """Make `peer` a candidate once this node's rank drops, and active once it relinquishes."""

    def page(_):
        shown = world.read_marker_for(peer)
        is_candidate = shown is not None and shown.rank.tier >= Tier.LAST_RESORT_ACTIVE
        fields = {
            "is_candidate": is_candidate,
            "is_active": is_candidate and shown.relinquished_ms > 0,
            "vote": world.make_vote(peer),
        }
        return Page(world.sign_marker(world.make_marker(peer, **fields)))

    world.serve_marker(peer, page)


def assert_handed_over(world, result, kind):
    assert result.code == 0
    assert not world.is_active
    assert world.read_codes() == ["leaves_role", "azure_event"]
    assert kind in world.read_status()["reason"]


# ---- Handover and approval


@pytest.mark.slow
def test_azure_maintenance_event_is_approved_after_handover(world):
    world.announce_events("Freeze")
    assert_handed_over(world, world.run(), "Freeze")
    assert world.list_approved_events() == []  # The load balancer has to notice first.
    assert world.read_state()["vote"][0] == "node2"  # The node keeps voting.
    result = world.run()
    assert_handed_over(world, result, "Freeze")
    assert re.search("(?m)^(?!passive).*Freeze.*node2", result.journal)
    world.announce_events("Freeze", "Reboot")
    assert_handed_over(world, world.run(), "Freeze, Reboot")
    assert_handed_over(world, world.run(), "Freeze, Reboot")
    assert world.list_approved_events() == ["the Freeze", "the Reboot"]
    world.announce_events()
    world.run()
    assert world.is_active


@pytest.mark.slow
@pytest.mark.parametrize(
    ("notice_seconds", "shortest", "longest"), [(900, 60, 60), (45, 20, 40), (5, 10, 10)]
)
def test_service_must_stop_before_azure_interrupts_the_vm(
    open_node, notice_seconds, shortest, longest
):
    world = open_node()
    world.join_unit("writer.service", "active")
    world.start_as_active()
    set_peer_taking_over(world, "node2")
    not_before = formatdate(agent_clock().time() + notice_seconds, usegmt=True)
    world.announce_events("Freeze", NotBefore=not_before)
    assert_handed_over(world, world.run(), "Freeze")
    _, seconds = (world.paths.runtime_dir / "planned").read_text().split()
    assert shortest <= int(seconds) <= longest


@pytest.mark.slow
def test_azure_event_already_in_progress_is_not_approved(world):
    kinds = ("Preempt", "Reboot", "Redeploy", "Terminate")
    world.announce_events(*kinds, EventStatus="Started", NotBefore="")
    assert_handed_over(world, world.run(), ", ".join(kinds))
    world.run()
    assert world.list_approved_events() == []


@pytest.mark.slow
@pytest.mark.parametrize("response", [Page("", 500), SILENT])
def test_failed_approval_of_azure_event_is_retried(world, response):
    world.start_as_passive()
    world.set_peer_active("node2")
    world.announce_events("Freeze")
    document = world.cloud.site(world.metadata_host).pages[EVENTS]
    world.serve_metadata(EVENTS, lambda asked: response if asked.content else document)
    assert_handed_over(world, world.run(), "Freeze")
    world.serve_metadata(EVENTS, document)
    assert_handed_over(world, world.run(), "Freeze")
    assert_handed_over(world, world.run(), "Freeze")
    assert world.list_approved_events() == ["the Freeze", "the Freeze"]


@pytest.mark.slow
@pytest.mark.parametrize("azures_names", [["node1", "Node2"], ["web_1", "Web_2"]])
def test_azure_event_is_not_approved_while_it_affects_active_peer(world, azures_names):
    """Azure's VM names may differ from the node names, and come in any letter case."""
    for node, machine in zip(("node1", "node2"), azures_names, strict=True):
        if machine.lower() != node:
            world.nodes[node]["virtual_machine_name"] = machine.lower()
    world.paths.nodes_info.write_text(json.dumps(world.nodes))
    world.serve_identity("node1")
    world.announce_events("Freeze", Resources=azures_names)
    for _ in range(2):
        assert_handed_over(world, world.run(), "Freeze")
    assert world.list_approved_events() == []  # node2 is active and has the same event.
    world.set_peer_voting("node2")
    world.set_peer_active("node3")
    world.run()
    assert world.list_approved_events() == ["the Freeze"]


@pytest.mark.slow
def test_node_approves_its_azure_reboot_only_after_peer_has_rebooted(world):
    """Otherwise both nodes would be down at once, and the third has no majority."""
    world.start_as_passive()
    world.set_peer_active("node3")
    world.set_peer_voting("node2", rank=EVENT_PENDING_RANK)
    world.announce_events("Reboot")
    assert_handed_over(world, world.run(), "Reboot")
    world.serve_marker("node2", Page("", 503))
    assert_handed_over(world, world.run(), "Reboot")  # node2 is rebooting.
    assert world.list_approved_events() == []
    world.set_peer_voting("node2")
    for _ in range(2):  # The peer has to acknowledge a marker first.
        assert_handed_over(world, world.run(), "Reboot")
    assert world.list_approved_events() == ["the Reboot"]


def test_less_preferred_node_approves_reboot_without_waiting_for_peer(open_node):
    world = open_node(me="node2")
    world.start_as_passive()
    world.set_peer_active("node3")
    world.set_peer_voting("node1", rank=EVENT_PENDING_RANK)
    world.announce_events("Reboot")
    world.run()
    assert world.list_approved_events() == ["the Reboot"]


def test_active_node_approves_azure_event_if_no_peer_can_take_over(world):
    for peer in world.peers:
        world.set_peer_voting(peer, rank=EVENT_PENDING_RANK)
    world.announce_events("Freeze")
    result = world.run()
    assert result.code == 0
    assert world.is_active
    assert world.list_approved_events() == ["the Freeze"]
    assert re.search("(?m)^(?!active).*Freeze", result.journal)


# ---- Irrelevant responses


IRRELEVANT_RESPONSES = {
    "another node's": lambda world: world.announce_events("Freeze", Resources=["node2", "node10"]),
    "broken": lambda world: world.serve_metadata(EVENTS, Page("", 500)),
    "silent": lambda world: world.serve_metadata(EVENTS, SILENT),
    "endless": lambda world: world.serve_metadata(EVENTS, Page("x" * 5000, pause_seconds=0.05)),
}


@pytest.mark.parametrize("arrange", IRRELEVANT_RESPONSES.values(), ids=IRRELEVANT_RESPONSES)
def test_irrelevant_azure_events_and_metadata_errors_do_not_demote_node(world, arrange):
    arrange(world)
    result = world.run()
    assert result.code == 0
    assert world.is_active
    assert world.list_approved_events() == []
    assert result.seconds < 0.5 * world.period


# ---- Events from an earlier run


@pytest.mark.slow
@pytest.mark.parametrize("response", [Page("", 429), SILENT])
def test_known_azure_event_is_remembered_while_metadata_service_fails(world, response):
    """Otherwise every late response would make the node take the role back briefly."""
    world.announce_events("Freeze")
    assert_handed_over(world, world.run(), "Freeze")
    world.serve_metadata(EVENTS, response)
    assert_handed_over(world, world.run(), "Freeze")
    world.write_settings(scheduled_events="false")
    world.run()
    assert world.is_active
    assert len(world.cloud.site(world.metadata_host).asked_for(EVENTS)) == 2


# ---- Runs of several cycles


@pytest.mark.slow
def test_slow_scheduled_events_response_is_used_without_asking_again(
    open_node,
):
    world = open_node(period=20, cycle_seconds=2)
    world.advance_to_phase(0.02)
    world.start_as_active()
    set_peer_taking_over(world, "node2")
    world.announce_events("Freeze")
    site = world.cloud.site(world.metadata_host)
    world.serve_metadata(EVENTS, replace(site.pages[EVENTS], headers={"Late": "1"}))
    result = world.run()
    assert_handed_over(world, result, "Freeze")
    assert result.journal.startswith("active: ")
    world.advance_to_phase(0.02)
    world.run()
    asked = site.asked_for(EVENTS)
    assert all(one.headers["Metadata"] == "true" for one in asked)
    contents = [one.content and json.loads(one.content) for one in asked]
    assert contents == [None, None, {"StartRequests": [{"EventId": "the Freeze"}]}]


def record_event_requests(world):
    """Return a list that gets the time of each request for the scheduled events."""
    world.announce_events()
    document = world.cloud.site(world.metadata_host).pages[EVENTS]
    times = []

    def page(_):
        times.append(read_boot_clock())
        return document

    world.serve_metadata(EVENTS, page)
    return times


@pytest.mark.slow
def test_active_node_asks_often_enough_for_a_notice_of_30_seconds(open_node):
    """A handover also needs two cycles, the service's stop and the load balancer's probe."""
    world = open_node(period=20, cycle_seconds=2)
    world.advance_to_phase(0.02)
    world.start_as_active()
    times = record_event_requests(world)
    for _ in range(3):
        world.run()
        assert world.is_active
    gaps = [later - earlier for earlier, later in pairwise(times)]
    assert max(gaps) < 9
    assert min(gaps) > 4  # All software on a VM shares Azure's limit of five requests a second.


@pytest.mark.slow
@pytest.mark.parametrize(
    ("is_active", "setting", "count"), [(False, "true", 1), (True, "false", 0)]
)
def test_other_nodes_send_no_extra_requests(open_node, is_active, setting, count):
    world = open_node(me="node1" if is_active else "node3", period=20, cycle_seconds=2)
    world.write_settings(scheduled_events=setting)
    world.advance_to_phase(0.02)
    if is_active:
        world.start_as_active()
    else:
        world.start_as_passive()
        world.set_peer_active("node2")
    times = record_event_requests(world)
    world.run()
    assert world.is_active == is_active
    assert len(times) == count


@pytest.mark.slow
def test_event_announced_during_a_run_moves_the_role_in_that_run(open_node):
    world = open_node(period=20, cycle_seconds=2)
    world.advance_to_phase(0.02)
    world.start_as_active()
    set_peer_taking_over(world, "node2")
    world.announce_events("Freeze")
    announcement = world.cloud.site(world.metadata_host).pages[EVENTS]
    answers = iter([Page(json.dumps({"Events": []}))])
    world.serve_metadata(EVENTS, lambda _: next(answers, announcement))
    assert_handed_over(world, world.run(), "Freeze")
    assert world.list_approved_events() == []  # The load balancer has to notice first.
    world.run()
    assert world.list_approved_events() == ["the Freeze"]
