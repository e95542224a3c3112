"""Tests for the records that the agent keeps about the service's units."""

import pytest

from tests.agent.support import loader


@pytest.mark.parametrize("text", [" \n", "soon", "\0\0\0 other.service", "1.5 other.service"])
def test_corrupt_list_of_stopped_units_does_not_demote_node(world, text):
    world.join_unit("web.service", "active")
    until = int(loader.time.time()) + 3600
    world.adopt_release(world.make_release(prefer={"node": "node1", "until": until}))
    world.paths.manually_stopped_units.write_text(text)
    assert world.run().code == 0
    assert world.is_active
    assert world.read_status()["prefer"] == "node1"
    assert loader.read_service_record(world.paths).manually_stopped_units == ()
