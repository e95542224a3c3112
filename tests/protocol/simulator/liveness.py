"""Check that an outage beside a healthy node ends, as docs/outages.md promises.

If an undrained node reaches a majority and could start the service within `start_seconds`, clients
are served within 240 seconds. That is the time for three nodes with the default settings. Short
moments of service do not restart it, and no formula of the agent goes into it.
"""

from tests.protocol.simulator.executor import Executor
from tests.protocol.simulator.network import list_reachable_nodes
from tests.protocol.simulator.stops import has_stopped_server

SAMPLE_SECONDS = 0.5
MAX_OUTAGE_SECONDS = 240
SETTLED_SECONDS = 10  # After this time without a fault, a node is known to its peers.

EXCEPTIONS = {
    "An operator has stopped the service": "is_held_by_manual_stop",
    "An earlier manual stop blocks a passive node": None,  # `is_eligible` leaves that node out.
    "The service hangs without a `check`": None,  # Only the outage table has such a hang.
    "A package is half installed": None,  # The simulator has no dpkg.
    "A new version migrates data": "is_starting_canary",
    "The application seems ready, and then exits": None,  # No simulation needs this excuse.
    "A node gets more time for a repeated attempt": "has_lengthened_turn",
}
"""The times that do not count, each with the method that detects it on the active node."""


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
        self.disturbed_at = dict.fromkeys(self.order, 0.0)  # When a node last missed elections.
        self.promoted_at = dict.fromkeys(self.order, 0.0)
        # The nodes that were promoted with a stopped server, although a peer would have started it.
        self.usurpers = set()
        # The turns in this outage that were not ready in time, and those with a refused probe.
        self.late_turns = set()
        self.refused_turns = set()
        self.at(SAMPLE_SECONDS, self._check_liveness)

    def _do_report(self, process, cycle_result):
        self._record_service(process.node, cycle_result)
        yield from super()._do_report(process, cycle_result)

    def _start_target(self, node):
        super()._start_target(node)
        self.promoted_at[node.name] = self.now
        self.usurpers.discard(node.name)
        if has_stopped_server(node) and any(map(self.would_start_service, self.order)):
            self.usurpers.add(node.name)

    def would_start_service(self, name):
        """Return whether a node stands ready to start the whole service, even if that may fail."""
        is_settled = self.now - self.disturbed_at[name] > SETTLED_SECONDS
        return is_settled and self.is_eligible(name)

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

    def is_eligible(self, name):
        """Return whether the node may become active, and would then start all servers."""
        context = self.contexts[name]
        is_unfit = (
            name in self.unfit or name in self.stopped_timers or context.problems.unfit_reason
        )
        return not (is_unfit or name in context.drained or has_stopped_server(self.nodes[name]))

    def could_serve(self, name):
        """Return whether the service would work on the node, if a majority elected it."""
        node = self.nodes[name]
        if name in self.unhealthy or name in self.failing_under_load:
            return False
        if self.get_injected_fault(node) or self.now < node.refuses_until:
            return False
        needed_seconds = self.conditions.service_starts_seconds[1] + self.get_recovery_seconds(node)
        return needed_seconds <= self.get_start_seconds() and self.is_eligible(name)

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
        able = {name for name in self.list_working_nodes() if must_serve and self.could_serve(name)}
        if not self.able_nodes & able:
            self.able_nodes = able
            self.owed_seconds = 0.0
        self.able_nodes &= able
        is_served = any(map(self.serves_clients, self.nodes.values()))
        for node in self.nodes.values():
            self._track_turn(node)
        if is_served or not able:
            self.owed_seconds = max(0.0, self.owed_seconds - SAMPLE_SECONDS / 10)
        elif not any(map(self.is_excepted, self.nodes.values())):
            self.owed_seconds += SAMPLE_SECONDS
        if self.owed_seconds > self.compute_allowed_outage_seconds():
            names = " and ".join(sorted(self.able_nodes))
            seconds = self.owed_seconds
            raise NotServed(
                f"{names} could serve: clients lack {seconds:.0f} s at {self.now:.0f} s"
            )
        self.at(self.now + SAMPLE_SECONDS, self._check_liveness)

    def _track_turn(self, node):
        """Note what the exceptions need to know about a node's past."""
        if self.cuts or not node.run or not self.is_healthy(node.name):
            self.disturbed_at[node.name] = self.now
        if not node.up or not node.state:
            return
        turn = node.name, node.state.term
        is_restarting = node.service == "changing" or node.check == "queued"
        is_starting = node.target_reached and (is_restarting or not node.probe)
        began_at = node.service_changed_at if node.probe else self.promoted_at[node.name]
        if is_starting and self.now - began_at > 0.9 * self.get_start_seconds():
            self.late_turns.add(turn)
        if node.refused_cycles and node.probe:
            self.refused_turns.add(turn)
        if self.serves_clients(node) and self.now - node.service_changed_at > SETTLED_SECONDS:
            self.late_turns.clear()

    def is_excepted(self, node):
        """Return whether the node has the role, and may keep it without serving clients."""
        if not (node.up and node.state and node.state.role):
            return False
        return any(getattr(self, method)(node) for method in EXCEPTIONS.values() if method)

    def is_held_by_manual_stop(self, node):
        """Return whether an operator may be restoring data on the node."""
        return has_stopped_server(node) and node.name not in self.usurpers

    def is_starting_canary(self, node):
        """Return whether the node is starting a new version, which may be migrating data."""
        return self.contexts[node.name].application.is_canary and node.state.role == "starting"

    def has_lengthened_turn(self, node):
        """Return whether the node has had a turn like this one before, and so gets more time.

        The time for a start may double once for each start that was late in this outage.
        """
        turns = self.refused_turns if node.refused_cycles else self.late_turns
        earlier_turns = turns - {(node.name, node.state.term)}
        if not any(name == node.name for name, _ in earlier_turns):
            return False
        if node.refused_cycles:
            return True
        limit_seconds = self.get_start_seconds() * 2 ** len(earlier_turns)
        is_within_limit = self.now - self.promoted_at[node.name] < limit_seconds
        return node.state.role == "starting" and is_within_limit

    def get_start_seconds(self):
        """Return the setting `start_seconds`."""
        return max(context.service.start_seconds for context in self.contexts.values())

    def compute_allowed_outage_seconds(self):
        """Return the limit. Further nodes and slower settings add their time to each turn."""
        timing = self.slowest_timing
        slower_seconds = max(0, self.get_start_seconds() - 60) + max(0, timing.stop_seconds - 10)
        slower_seconds += 3 * (timing.look_seconds - 2) + max(0, timing.pause_seconds - 5)
        turns = len(self.order)
        seconds = turns * (MAX_OUTAGE_SECONDS / 3 + slower_seconds)
        return seconds if self.conditions.stop_seconds else seconds - self.get_start_seconds()
