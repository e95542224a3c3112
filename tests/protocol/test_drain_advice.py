"""Check that an operator who follows the `drain` that `status` advises prolongs no outage."""

import pytest

from deploy.status.explaining.turns import describe_end_of_turn
from deploy.status.reading.node_view import NodeView
from tests.protocol.simulator.units import MAIN
from tests.protocol.support.clusters import AGENT, start_cluster
from tests.protocol.test_jobs import change_contexts
from tests.protocol.test_outages_end import DATABASE, move_role_from_stopped_node
from tests.support.contexts import with_status


def build_view(simulation, name):
    """Return what `status` would know of a simulated node."""
    node = simulation.nodes[name]
    while not (node.run and node.run.cycle_result):
        simulation.run_for(0.1)
    result = node.run.cycle_result
    unfit = AGENT.find_unfit_reason(result)
    role = "active" if node.probe else "passive"
    return NodeView(
        name,
        "1",
        "-",
        "-",
        role,
        result.reason.message,
        age_seconds=0,
        unfit_reason=unfit and unfit.message,
        drained=name in result.context.drained,
        step_down_seconds=AGENT.compute_step_down_seconds(result),
        codes=AGENT.collect_reason_fields({"reason": result.reason, "unfit": unfit}),
    )


@pytest.mark.parametrize("obstacle", ["forgotten stop", "stops when unhealthy"])
def test_drain_is_not_advised_beside_unhealthy_node_that_would_not_serve(obstacle):
    """After a drain of node2, node1 would hold the role without serving, or nobody would."""
    simulation = start_cluster(DATABASE)
    change_contexts(simulation, drained=("node3",))
    move_role_from_stopped_node(simulation, MAIN)
    if obstacle == "stops when unhealthy":
        simulation.nodes["node1"].stopped_units.clear()
        simulation.nodes["node1"].recorded_manual_stops = ()
        for name, context in simulation.contexts.items():
            simulation.contexts[name] = with_status(context, stop_when_unfit=True)
    simulation.unhealthy["node1"] = "the check fails"
    simulation.set_service_fault(["node2"], "waits", 50)
    simulation.run_for(20)
    advice = describe_end_of_turn([build_view(simulation, name) for name in simulation.nodes])
    assert advice.startswith("node2 has ")
    assert "drain" not in advice
