"""Tests for the records that the agent keeps about the service's units."""

import pytest

from agent.service.query import refresh_service_status
from agent.service.records import read_service_record
from tests.agent.support.patch_agent import agent_clock


@pytest.mark.parametrize("text", [" \n", "soon", "\0\0\0 other.service", "1.5 other.service"])
def test_corrupt_list_of_stopped_units_does_not_demote_node(world, text):
    world.join_unit("web.service", "active")
    until = int(agent_clock().time()) + 3600
    world.adopt_release(world.make_release(prefer={"node": "node1", "until": until}))
    world.paths.manually_stopped_units.write_text(text)
    assert world.run().code == 0
    assert world.is_active
    assert world.read_status()["prefer"] == "node1"
    assert read_service_record(world.paths).manually_stopped_units == ()


@pytest.mark.slow
def test_pulled_in_unit_does_not_start_before_it_has_its_guard(open_node):
    """The guard also orders the unit after the shared disk."""
    world = open_node(period=20, cycle_seconds=2)
    world.join_unit("web.service")
    world.systemd.units["store.service"] = "inactive"
    world.systemd.properties["web.service"] = {"Wants": "store.service"}
    world.systemd.verbs_to_drop = ["daemon-reload"]  # systemd is too busy.
    world.advance_to_phase(0.02)
    world.run()
    assert world.systemd.started == []
    world.run()
    assert world.systemd.started == ["web.service", "store.service"]


def test_units_that_systemd_listed_during_an_installation_may_be_incomplete(world):
    """On a busy node, that answer is still the latest one when the installation has ended."""
    world.join_unit("web.service")
    world.paths.setup_checksums.touch()
    assert refresh_service_status(world.paths, ("web.service",)).may_have_new_units
    (world.paths.config_dir / "setup.done").touch()
    assert not refresh_service_status(world.paths, ("web.service",)).may_have_new_units
