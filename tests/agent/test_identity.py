"""Tests for runs in which the metadata service is slow or fails."""

from dataclasses import replace

import pytest

from tests.agent.support.world import INSTANCE, LOAD_BALANCER
from tests.support.http_server import SILENT, Page


@pytest.mark.parametrize("page", [SILENT, Page("oops", 500)])
def test_metadata_outage_does_not_demote_node_with_cached_identity(world, page):
    world.start_as_active()
    world.serve_metadata(INSTANCE, page)
    result = world.run()
    assert result.code == 0
    assert result.journal == world.format_role_line()
    assert world.is_active
    assert world.read_codes() == ["active"]
    assert any(line.startswith("WARNING") for line in result.log)
    assert result.seconds < 0.95 * world.period


def test_node_turns_passive_promptly_if_it_cannot_get_its_name_from_imds(world):
    world.paths.probe.touch()
    world.serve_metadata(INSTANCE, SILENT)
    result = world.run()
    assert result.code == 2
    assert not world.is_active
    role, _, message = result.journal.partition(": ")
    assert role == "passive"
    assert result.has_logged(f"ERROR - {message}")
    assert result.seconds < 0.95 * world.period


@pytest.mark.wording
def test_journal_blames_metadata_service_if_node_cannot_get_its_name(world):
    world.serve_metadata(INSTANCE, Page("", 500))
    assert "from the Azure instance metadata service" in world.run().journal


@pytest.mark.parametrize("cycle_seconds", [2, 20])
def test_booting_node_becomes_active_despite_slow_metadata(open_node, cycle_seconds):
    world = open_node(period=20, cycle_seconds=cycle_seconds)
    world.advance_to_phase(0.02)
    page = world.cloud.site(world.metadata_host).pages[INSTANCE]
    world.serve_metadata(INSTANCE, replace(page, headers={"Late": "10"}))
    result = world.run()
    assert result.code == 0
    assert world.is_active
    assert 10 < result.seconds < 20


def test_node_identifies_itself_from_imperfect_instance_metadata(world):
    page = world.cloud.site(world.metadata_host).pages[INSTANCE]
    world.serve_metadata(INSTANCE, replace(page, body=page.body.replace("node1", "Node1")))
    world.serve_metadata(LOAD_BALANCER, SILENT)
    result = world.run()
    assert result.code == 0
    assert world.is_active
    assert world.read_status()["node"] == "node1"
    assert world.read_marker_for("node2").sender == "node1"
    assert not world.read_status()["public_ip"]
    assert result.seconds < 0.95 * world.period
