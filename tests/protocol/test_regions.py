"""Check how much latency between regions a cluster tolerates."""

import pytest

from tests.protocol.regions import (
    make_distant_conditions,
    measure_failover_seconds,
    run_without_faults,
)
from tests.protocol.support.clusters import AGENT


@pytest.mark.parametrize(("round_trip_ms", "look_seconds"), [(150, 2), (350, 20)])
def test_cross_region_cluster_fails_over_in_time(round_trip_ms, look_seconds):
    far = make_distant_conditions(round_trip_ms, look_seconds)
    simulation = run_without_faults(far, hours=1)
    assert simulation.active_history() == ["node1"]
    assert simulation.losses == []
    assert measure_failover_seconds(far, seed=1) <= AGENT.compute_max_failover_seconds(
        simulation.timing
    )
