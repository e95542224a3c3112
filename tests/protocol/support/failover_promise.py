"""Check the active node's promise of a failover against the real state of its peers."""

from tests.protocol.simulator.network import list_reachable_nodes

MAX_UNTRUE_CYCLES = 10  # The heartbeat of a lost peer stays fresh for a while.


class FailoverPromise:
    """Fails if a failover is promised although a named successor could not take over.

    A fault that shows only in a start does not count, because no node can know of it.
    """

    def __init__(self, simulation):
        self.simulation = simulation
        self.successors = None  # This is empty while no failover is promised.
        self.untrue_cycles = 0
        self.next_handler = simulation._handlers[simulation.agent.CycleResult]
        simulation._handlers[simulation.agent.CycleResult] = self.check_cycle

    def could_take_over(self, name, active):
        simulation = self.simulation
        others = [peer for peer in simulation.order if peer != active]
        survivors = list(filter(simulation.is_healthy, others))
        if name not in survivors or not simulation.is_eligible(name):
            return False
        voters = list_reachable_nodes(name, survivors, simulation.cuts)
        return len(voters) > len(simulation.order) // 2

    def check_cycle(self, process, result):
        if result.state.role == "serving":
            agent = self.simulation.agent
            self.successors = agent.list_successors(result.context, result.view.markers)
            if agent.find_no_failover_reason(result.context, result.view.markers):
                self.successors = []
            active = process.node.name
            unable = [name for name in self.successors if not self.could_take_over(name, active)]
            self.untrue_cycles = self.untrue_cycles + 1 if unable else 0
            assert self.untrue_cycles <= MAX_UNTRUE_CYCLES, (self.simulation.now, active, unable)
        return self.next_handler(process, result)
