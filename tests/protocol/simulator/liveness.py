"""Check liveness: while some node could serve, clients are served nine tenths of the time."""

from tests.protocol.simulator.executor import Executor
from tests.protocol.simulator.network import list_reachable_nodes

SAMPLE_SECONDS = 0.5


class NotServed(AssertionError):  # noqa: N818 - named after the violation
    """Clients went unserved for too long although one node could have served throughout."""


class LivenessChecks(Executor):
    """Samples whether clients are served, and which nodes could serve them."""

    def __init__(self, *args):
        super().__init__(*args)
        self.stopped_timers = set()  # The nodes that were stopped gracefully.
        self.unfit = {}  # The reason, by node.
        self.unhealthy = {}  # The failing health check, by node.
        # The nodes whose health check fails while they are active.
        self.failing_under_load = set()
        # The nodes that could serve throughout the current measurement.
        self.able_nodes = set()
        self.owed_seconds = 0.0  # The unserved time, minus a tenth of the served time.
        self.allowed_seconds = 0.0  # The highest bound since the last time that nothing was owed.
        self.at(SAMPLE_SECONDS, self._check_liveness)

    def _do_report(self, process, cycle_result):
        self._record_service(process.node, cycle_result)
        yield from super()._do_report(process, cycle_result)

    def serves_clients(self, node):
        """Return whether the node answers the probe and its service works."""
        if not self.conditions.stop_seconds:
            return self.answers_probe(node)
        runs = node.service == "running" and self.get_service_fault(node) != "hangs"
        return runs and self.answers_probe(node)

    def check_own_probe(self, node):
        """Return why the node's own probe check fails, or an empty string.

        The agent checks once per run and role, and in every cycle after a failure.
        """
        probe_checked_in = node.run, node.state.role if node.state else ""
        if node.refused_cycles or node.probe_checked_in != probe_checked_in:
            wrong = probe_checked_in[1] == "serving" and self.now < node.refuses_until
            node.refused_cycles = node.refused_cycles + 1 if wrong else 0
        node.probe_checked_in = probe_checked_in
        return "its Apache answers 403 for /probe.html" if node.refused_cycles > 1 else ""

    def could_serve(self, name):
        """Return whether the node is healthy, eligible and connected to a healthy majority."""
        node = self.nodes[name]
        context = self.contexts[name]
        reasons = (self.unfit, self.unhealthy, self.stopped_timers, self.failing_under_load)
        if (
            any(name in nodes_with_reason for nodes_with_reason in reasons)
            or name in context.drained
            or context.problems.unfit_reason
        ):
            return False
        if self.get_service_fault(node) or self.now < node.refuses_until:
            return False
        return name in self.list_working_nodes()

    def list_working_nodes(self):
        """Return the nodes that are healthy, and are in contact with a majority of such nodes."""
        healthy = [name for name in self.order if self.is_healthy(name)]
        return [
            name
            for name in healthy
            if len(list_reachable_nodes(name, healthy, self.cuts)) > len(self.order) // 2
        ]

    def _check_liveness(self):
        """Raise `NotServed` after too long an outage. Clusters with older agents are exempt."""
        must_serve = {*self.agents.values()} == {self.agent}
        if any(node.manually_stopped for node in self.nodes.values()):
            must_serve = False  # The operator has stopped the service on purpose.
        able = {name for name in self.order if must_serve and self.could_serve(name)}
        if not self.able_nodes & able:
            self.able_nodes = able
            self.owed_seconds = 0.0
        self.able_nodes &= able
        served = any(self.serves_clients(node) for node in self.nodes.values()) or not able
        served = served or any(map(self.is_starting_canary, self.nodes.values()))
        change_seconds = -SAMPLE_SECONDS / 10 if served else SAMPLE_SECONDS
        self.owed_seconds = max(0.0, self.owed_seconds + change_seconds)
        # The time that was granted for a retry stays granted when that retry succeeds.
        granted_seconds = self.allowed_seconds if self.owed_seconds > SAMPLE_SECONDS else 0.0
        self.allowed_seconds = max(granted_seconds, self.compute_allowed_outage_seconds())
        if self.owed_seconds > self.allowed_seconds:
            names = " and ".join(sorted(self.able_nodes))
            seconds = self.owed_seconds
            raise NotServed(
                f"{names} could serve: clients lack {seconds:.0f} s at {self.now:.0f} s"
            )
        self.at(self.now + SAMPLE_SECONDS, self._check_liveness)

    def is_starting_canary(self, node):
        """Return whether the node is starting a new version, which may be migrating data."""
        is_canary = self.contexts[node.name].application.is_canary
        return is_canary and bool(node.state) and node.state.role == "starting"

    def compute_allowed_outage_seconds(self):
        """Return the outage bound that `plan` prints, plus the time granted for retries."""
        start = max(context.service.start_seconds for context in self.contexts.values())
        start = start if self.conditions.stop_seconds else 0.0
        longest = self.agent.compute_max_outage_seconds(self.slowest_timing, len(self.order), start)
        nodes = [node for node in self.nodes.values() if node.state]
        wrong = (
            self.agent.compute_failure_grace_seconds(n.state.backoff.failures)
            for n in nodes
            if n.refused_cycles
        )
        late = [node.state.backoff.late_starts * len(self.order) for node in nodes]
        longer = (
            self.agent.compute_start_timeout_seconds(start, number) for number in late if number
        )
        return longest + sum(wrong) + sum(longer)
