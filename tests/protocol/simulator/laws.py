"""Who is active, and the laws that are checked in each simulated run."""

from tests.protocol.simulator.network import Network


class TwoActive(AssertionError):  # noqa: N818 - the sentence that it says
    """Two nodes answered 200 at the same moment: what must never happen."""


class WrongTerm(AssertionError):  # noqa: N818 - the sentence that it says
    """A term came twice, on two nodes, or a smaller one after a greater one."""


class WrongUnits(AssertionError):  # noqa: N818 - the sentence that it says
    """Something of the service runs without the role, or though somebody has stopped it."""


class Laws(Network):
    """Whatever may make a node active, or its service run, calls the checks here."""

    def __init__(self, *args):
        super().__init__(*args)
        self.elections = []  # when somebody became active, and who
        self.terms = []  # of every time the role was taken, and by whom
        self.checks_terms = True  # else a broken agent may go on until two are active
        self.losses = []  # when a probe went, and whose
        self.refusals = []  # renewed after Apache refused the probe
        self.double = []
        self.excused = []  # two, in the look after a long pause
        self.excused_services = []
        self.samples = self.samples_without = 0  # while some node could reach a majority
        self.without = self.longest_without = 0  # samples in a row
        self.at(0.5, self._sample)

    def served(self, node):
        """Whether the node's Apache would answer 200 for the probe now."""
        if not (node.up and node.apache and node.probe) or node.frozen:
            return False
        if self.now < node.refuses_until:
            return False
        return not self.conditions.apache_refuses or node.wall_clock(self.now) < node.lease_until

    def active(self):
        """The nodes that answer 200 now."""
        return [name for name, node in self.nodes.items() if node.probe and self.served(node)]

    def roles(self):
        """Who has been active, one after another."""
        return [name for _, name in self.elections]

    def gaps(self):
        """For how long nobody was active, each time that the role went over."""
        handed = zip(self.losses, self.elections[1:], strict=True)
        return [gained - lost for (lost, _), (gained, _) in handed]

    def seconds_without(self, seconds):
        """For how long nobody is active, at most, from now on for so many seconds.

        Only while a majority of the nodes is connected.
        """
        self.without = self.longest_without = 0
        self.run_for(seconds)
        return self.longest_without * self.conditions.period_seconds / 40

    def seconds_with_two(self, seconds, do=None):
        """For how long two nodes answer 200 from now on, or `do` something else."""
        do, found = do or self.served, 0.0
        for _ in range(int(seconds * 50)):
            self.run_for(0.02)
            found += 0.02 * (sum(map(do, self.nodes.values())) > 1)
        return found

    def is_well(self, name):
        """Whether the node is up, answers, and its agent is not stopped."""
        node = self.nodes[name]
        stalled = any(process and process.stalled for process in (node.process, node.run))
        return node.up and node.apache and not (node.frozen or node.hung or stalled)

    def _sample(self):
        """Count the moments without an active node although a majority was connected."""
        active = self.active()
        well = [name for name in self.order if self.is_well(name)]
        if active or not self.cuts:
            most = len(well)
        else:
            most = max(
                (
                    sum((a, b) not in self.cuts and (b, a) not in self.cuts for b in well)
                    for a in well
                ),
                default=0,
            )
        if most > len(self.order) // 2:
            self.samples += 1
            self.samples_without += not active
            self.without = 0 if active else self.without + 1
            self.longest_without = max(self.longest_without, self.without)
        self.at(self.now + self.conditions.period_seconds / 40, self._sample)

    @property
    def slowest(self):
        """The times of the node whose votes bind longest."""
        return max((each.timing for each in self.members.values()), key=lambda t: t.promise_seconds)

    def note_paused(self, node, seconds):
        """A pause is over; what the protocol does not absorb is excused for a while."""
        node.pauses.append((self.now, seconds))
        times = self.slowest
        lately = self.now - times.promise_seconds - seconds
        if sum(length for end, length in node.pauses if end > lately) > times.pause_seconds:
            node.excused_until, node.looks_on = self.now + times.lease_seconds, 0
            node.service_excused_until = node.excused_until

    def note_served(self, node):
        """Check the rule whenever a node may have begun to answer 200. Raises `TwoActive`."""
        if not self.served(node):
            return
        others = [name for name in self.active() if name != node.name]
        if others:
            excused = max(self.nodes[name].excused_until for name in (node.name, *others))
            if self.now < excused:
                self.excused.append((self.now, node.name, others[0]))
                self.at(excused, lambda: self.note_served(node))
                return
            self.double.append((self.now, node.name, others[0]))
            raise TwoActive(f"{node.name} and {others[0]} are active at {self.now:.3f} s")
        if not self.elections or self.elections[-1][1] != node.name:
            self.elections.append((self.now, node.name))

    def _note_term(self, node):
        """Check the term of who has just taken the role. Raises `WrongTerm`."""
        if node.state is None:  # lost a moment ago
            return
        term, name = node.state.term, node.name
        if not self.checks_terms:
            return
        sentence = f"{name} serves with the term {term} at {self.now:.3f} s"
        if twice := {other for known, other in self.terms if known == term} - {name}:
            raise WrongTerm(f"{sentence}, as {', '.join(twice)} did")
        if not self.served(node) or self.now < node.excused_until:
            return  # it slept through its lease, and whoever compares terms refuses it
        if self.terms and term < max(self.terms)[0]:
            raise WrongTerm(f"{sentence}, after {max(self.terms)}")
        self.terms.append((term, name))

    def _note_loss(self, node):
        """Called before the probe goes; Apache may have refused it a little earlier."""
        if node.up and node.apache and node.probe and not node.frozen:
            refused = self.now + node.lease_until - node.wall_clock(self.now)
            when = min(self.now, refused) if self.conditions.apache_refuses else self.now
            self.losses.append((when, node.name))

    def writes(self, node):
        """Whether anything of the node's service runs now."""
        is_down = node.service in ("stopped", "failed", "skipped")
        return not is_down and node.up and not node.frozen

    def note_writers(self, node):
        """Check the rule when a service starts, or its machine goes on. Raises `TwoActive`."""
        others = [other for other in self.nodes.values() if other is not node]
        for other in others if self.writes(node) else ():
            if self.writes(other):
                excused = max(node.service_excused_until, other.service_excused_until)
                if self.now >= excused:
                    names = f"{node.name} and {other.name}"
                    raise TwoActive(f"{names} are active at {self.now:.3f} s: services")
                self.excused_services.append((self.now, node.name, other.name))
                self.at(excused, lambda: self.note_writers(node))
                return
