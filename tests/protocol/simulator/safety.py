"""Track which node is active, and check the safety invariants during every simulation."""

from tests.protocol.simulator.network import Network


class TwoActive(AssertionError):  # noqa: N818 - named after the violation
    """Two nodes answered the probe, or ran the service, at the same time."""


class WrongTerm(AssertionError):  # noqa: N818 - named after the violation
    """Two nodes used the same term, or a smaller term followed a greater one."""


class WrongUnits(AssertionError):  # noqa: N818 - named after the violation
    """A unit ran on a passive node or despite a manual stop, or a job was interrupted."""


class SafetyChecks(Network):
    """The checks to call whenever a node may have become active or started its service."""

    def __init__(self, *args):
        super().__init__(*args)
        self.elections = []  # (time, node) for each change of the active node.
        self.terms = []  # (term, node) for each promotion.
        # Turned off to let a mutated agent run until two nodes are active.
        self.checks_terms = True
        self.losses = []  # (time, node) for each lost probe.
        # (time, node) for each renewal after Apache had refused the probe.
        self.refusals = []
        self.overlaps = []
        self.excused_overlaps = []  # Overlaps right after a pause that was too long to tolerate.
        self.excused_services = []
        # Counted only while a majority is connected.
        self.samples = self.outage_samples = 0
        self.current_outage_samples = self.longest_outage_samples = 0
        self.at(0.5, self._sample)

    def answers_probe(self, node):
        """Return whether the node's Apache would answer the probe with 200."""
        if not (node.up and node.apache_up and node.probe) or node.frozen:
            return False
        if self.now < node.refuses_until:
            return False
        return not self.conditions.apache_refuses or node.wall_clock(self.now) < node.lease_until

    def active(self):
        """Return the names of the nodes that answer the probe."""
        return [
            name for name, node in self.nodes.items() if node.probe and self.answers_probe(node)
        ]

    def active_history(self):
        """Return the names of the nodes that have been active, in order."""
        return [name for _, name in self.elections]

    def handover_gaps(self):
        """Return the seconds without an active node for each change of the active node."""
        handovers = zip(self.losses, self.elections[1:], strict=True)
        return [gained - lost for (lost, _), (gained, _) in handovers]

    def measure_longest_outage(self, seconds):
        """Run for `seconds`, and return the longest time without an active node.

        Only time during which a majority is connected counts.
        """
        self.current_outage_samples = self.longest_outage_samples = 0
        self.run_for(seconds)
        return self.longest_outage_samples * self.conditions.period_seconds / 40

    def measure_overlap(self, seconds, predicate=None):
        """Run for `seconds`, and return for how long `predicate` held on several nodes at once.

        The default predicate is that the node answers the probe.
        """
        predicate = predicate or self.answers_probe
        overlap_seconds = 0.0
        for _ in range(int(seconds * 50)):
            self.run_for(0.02)
            if sum(map(predicate, self.nodes.values())) > 1:
                overlap_seconds += 0.02
        return overlap_seconds

    def is_healthy(self, name):
        """Return whether the VM, Apache and the agent are all running."""
        node = self.nodes[name]
        stalled = any(process and process.stalled for process in (node.process, node.run))
        return node.up and node.apache_up and not (node.frozen or node.hung or stalled)

    def _sample(self):
        """Count the samples that have a connected majority but no active node."""
        active = self.active()
        healthy = [name for name in self.order if self.is_healthy(name)]
        if active or not self.cuts:
            largest_group = len(healthy)
        else:
            largest_group = max(
                (
                    sum((a, b) not in self.cuts and (b, a) not in self.cuts for b in healthy)
                    for a in healthy
                ),
                default=0,
            )
        if largest_group > len(self.order) // 2:
            self.samples += 1
            self.outage_samples += not active
            self.current_outage_samples = 0 if active else self.current_outage_samples + 1
            self.longest_outage_samples = max(
                self.longest_outage_samples, self.current_outage_samples
            )
        self.at(self.now + self.conditions.period_seconds / 40, self._sample)

    @property
    def slowest_timing(self):
        """The timing of the node with the longest promise."""
        return max(
            (each.timing for each in self.contexts.values()), key=lambda t: t.promise_seconds
        )

    def record_pause(self, node, seconds):
        """Record a finished pause. If it was too long to tolerate, excuse a short overlap."""
        node.pauses.append((self.now, seconds))
        timing = self.slowest_timing
        window_start = self.now - timing.promise_seconds - seconds
        if sum(length for end, length in node.pauses if end > window_start) > timing.pause_seconds:
            node.excused_until = self.now + timing.lease_seconds
            node.cycles_since_pause = 0
            node.service_excused_until = node.excused_until

    def check_single_active(self, node):
        """Raise `TwoActive` if this node and another one both answer the probe."""
        if not self.answers_probe(node):
            return
        others = [name for name in self.active() if name != node.name]
        if others:
            excused = max(self.nodes[name].excused_until for name in (node.name, *others))
            if self.now < excused:
                self.excused_overlaps.append((self.now, node.name, others[0]))
                self.at(excused, lambda: self.check_single_active(node))
                return
            self.overlaps.append((self.now, node.name, others[0]))
            raise TwoActive(f"{node.name} and {others[0]} are active at {self.now:.3f} s")
        if not self.elections or self.elections[-1][1] != node.name:
            self.elections.append((self.now, node.name))

    def _check_term(self, node):
        """Raise `WrongTerm` if a newly promoted node has a reused or outdated term."""
        if node.state is None:  # The state has just been deleted.
            return
        term = node.state.term
        name = node.name
        if not self.checks_terms:
            return
        message = f"{name} serves with the term {term} at {self.now:.3f} s"
        if other_users := {other for used_term, other in self.terms if used_term == term} - {name}:
            raise WrongTerm(f"{message}, as {', '.join(other_users)} did")
        if not self.answers_probe(node) or self.now < node.excused_until:
            # The node was paused past its lease. Anything that compares terms rejects it.
            return
        if self.terms and term < max(self.terms)[0]:
            raise WrongTerm(f"{message}, after {max(self.terms)}")
        self.terms.append((term, name))

    def _record_loss(self, node):
        """Record that the probe is about to go. Apache may have begun to refuse it earlier."""
        if node.up and node.apache_up and node.probe and not node.frozen:
            refused = self.now + node.lease_until - node.wall_clock(self.now)
            when = min(self.now, refused) if self.conditions.apache_refuses else self.now
            self.losses.append((when, node.name))

    def runs_service(self, node):
        """Return whether any part of the node's service is running."""
        is_down = node.service in ("stopped", "failed", "skipped")
        return not is_down and node.up and not node.frozen

    def check_single_service(self, node):
        """Raise `TwoActive` if this node and another one both run the service."""
        if not self.runs_service(node):
            return
        others = [other for other in self.nodes.values() if other is not node]
        for other in others:
            if self.runs_service(other):
                excused = max(node.service_excused_until, other.service_excused_until)
                if self.now >= excused:
                    names = f"{node.name} and {other.name}"
                    raise TwoActive(f"{names} are active at {self.now:.3f} s: services")
                self.excused_services.append((self.now, node.name, other.name))
                self.at(excused, lambda: self.check_single_service(node))
                return
