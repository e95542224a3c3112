"""Nodes in several regions: how far from each other they may be."""

import pytest

from tests.protocol.clusters import AGENT
from tests.protocol.regions import failover_seconds, far_apart, run_without_faults


@pytest.mark.parametrize(("round_trip_ms", "look_seconds"), [(150, 2), (350, 20)])
def test_nodes_that_are_far_from_each_other_keep_their_roles(round_trip_ms, look_seconds):
    far = far_apart(round_trip_ms, look_seconds)
    simulation = run_without_faults(far, hours=1)
    assert (simulation.roles(), simulation.losses) == (["node1"], [])
    assert failover_seconds(far, seed=1) <= AGENT.compute_max_failover_seconds(simulation.times)
