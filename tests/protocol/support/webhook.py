"""Give a simulated cluster a web hook, and check its messages against what clients really get.

The checks read only the text of the messages, as an operator would.
"""

import re
from itertools import pairwise
from typing import NamedTuple

from tests.protocol.simulator.network import list_reachable_nodes
from tests.protocol.simulator.stops import has_stopped_server
from tests.protocol.simulator.units import MAIN

MAX_WARNING_SECONDS = 120.0
MAX_OUTDATED_SECONDS = 60.0
MAX_LENGTH_ERROR_SECONDS = 20.0
"""The nodes notice a crash only when their votes have expired."""
SAMPLE_SECONDS = 0.5


class Message(NamedTuple):
    """One delivery to the web hook."""

    at: float
    sender: str
    text: str

    @property
    def serving_node(self):
        """The node that is said to serve, or None."""
        match = re.match(r"(node\d) is active(?!,)", self.text)
        return match and match[1]

    @property
    def reports_outage(self):
        return bool(re.match(r"No node is active|node\d is active, but", self.text))

    @property
    def impaired_node(self):
        """The node that is said to be active with a problem, or None."""
        match = re.match(r"(node\d) is active, but", self.text)
        return match and match[1]

    @property
    def is_hedged(self):
        """Whether the sender admits that it cannot see the cluster."""
        return "as far as" in self.text

    @property
    def outage_seconds(self):
        """The length of the outage that is said to be over, or None."""
        match = re.search(r"outage of (?:about|at least) (\d+) (s|min)", self.text)
        return match and int(match[1]) * (60 if match[2] == "min" else 1)


class Webhook:
    """Runs the agent's notification rules after each cycle, and fails if their story is untrue."""

    def __init__(self, simulation):
        self.simulation = simulation
        self.agent = simulation.agent
        self.messages = []
        self.refused_nodes = set()  # These nodes cannot reach the web hook.
        self.unconfirmed_nodes = set()  # Their messages arrive, but their requests time out.
        self.lost_nodes = set()  # Their requests time out, and their messages are lost.
        self.states = {}  # By node and boot, because a reboot erases the state.
        self.outdated_since = None
        self.outages = []  # The beginning and the end of each time without service.
        self.unserved_since = None
        # The times at which each node was down or cut off from the majority.
        self.absences = {name: [] for name in simulation.order}
        self.impairment = None
        self.impairment_since = 0.0
        self.active_nodes = []  # The nodes that have answered the probe, in order.
        self.warnings = {}  # The warning that a node has.
        self.warned_at = {}  # By node, boot and warning, on the wall clock of the node.
        self.next_handler = simulation._handlers[self.agent.CycleResult]
        simulation._handlers[self.agent.CycleResult] = self.run_rules
        self.sample()

    @property
    def story(self):
        """The messages that say whether clients are served."""
        return [each for each in self.messages if each.serving_node or each.reports_outage]

    def run_rules(self, process, result):
        simulation = self.simulation
        node = process.node
        key = node.name, node.lifetime_id
        state = self.states.get(key) or self.agent.create_notification_state("url")
        wall_seconds = result.view.observation.wall_seconds
        warnings = [self.warnings[node.name]] if node.name in self.warnings else []
        state = self.agent.update_notification_state(state, result, wall_seconds, warnings)
        self.check_warning_is_sent(node, state, wall_seconds)
        if state.pending_messages and not self.agent.is_waiting_to_retry(state, wall_seconds):
            state = self.deliver(node.name, state, wall_seconds)
        self.states[key] = state
        context = simulation.contexts[node.name]
        simulation.contexts[node.name] = self.agent.share_last_notification(context, state)
        return self.next_handler(process, result)

    def raise_warning(self, name):
        """Give a node a new warning, and return its message."""
        message = f"a disk filled up at {self.simulation.now:.0f} s"
        self.warnings[name] = self.agent.NodeWarning("disk_full", message, "")
        return message

    def check_warning_is_sent(self, node, state, wall_seconds):
        """Fail if a node has not even tried to send its warning for too long."""
        if warning := self.warnings.get(node.name):
            since = self.warned_at.setdefault((node.name, node.lifetime_id, warning), wall_seconds)
            if wall_seconds - since > MAX_WARNING_SECONDS:
                texts = [*state.pending_messages.values(), *(each.text for each in self.messages)]
                assert any(warning.message in text for text in texts), warning

    def deliver(self, sender, state, wall_seconds):
        """Post the pending messages, and return the sender's state after the web hook's answer."""
        if sender in self.refused_nodes:
            return self.agent.record_refusal(state)
        if sender not in self.lost_nodes:
            text = " ".join(state.pending_messages.values())
            self.messages.append(Message(self.simulation.now, sender, text))
            if match := re.match(r"(node\d) is active and has taken over from (node\d)", text):
                self.record_active_node()
                assert (match[2], match[1]) in pairwise(self.active_nodes[-3:]), self.messages[-1]
        if sender in self.lost_nodes | self.unconfirmed_nodes:
            return self.agent.record_unconfirmed_delivery(state, 20, wall_seconds)
        return self.agent.record_delivery(state, state, wall_seconds)

    def record_active_node(self):
        self.active_nodes += set(self.simulation.active()) - set(self.active_nodes[-1:])

    def find_serving_node(self):
        """Return the node whose whole service runs. No agent can tell yet if that service hangs."""
        for node in self.simulation.nodes.values():
            is_whole = not node.part_failed and node.part_started_at is None
            is_whole = is_whole and not has_stopped_server(node)
            if is_whole and node.service == "running" and self.simulation.answers_probe(node):
                return node.name
        return None

    def is_last_message_true(self, serving):
        if not self.story:
            return False
        last = self.story[-1]
        if last.is_hedged and last.sender not in self.simulation.list_working_nodes():
            return True
        return last.serving_node == serving

    def check_outage_is_current(self, *, must_report):
        """Fail if an outage has long been worse than the last message says, or on another node."""
        simulation = self.simulation
        running = [
            name for name in simulation.active() if simulation.nodes[name].service == "running"
        ]
        impairment = running if must_report else None
        if impairment != self.impairment:
            self.impairment = impairment
            self.impairment_since = simulation.now
        if not must_report or simulation.now - self.impairment_since <= MAX_WARNING_SECONDS:
            return
        last = self.story[-1]
        if running:
            assert last.is_hedged or [last.impaired_node] == running, (simulation.now, last)
        else:
            blames_minor_unit = last.impaired_node and ".service" in last.text
            is_total = MAIN in last.text or "but the service is still not ready" in last.text
            assert not blames_minor_unit or is_total, (simulation.now, last)

    def sample(self):
        """Record what clients get, and fail if the last message has been untrue for too long."""
        now = self.simulation.now
        serving = self.find_serving_node()
        if not serving and self.unserved_since is None:
            self.unserved_since = now
        elif serving and self.unserved_since is not None:
            self.outages.append((self.unserved_since, now))
            self.unserved_since = None
        working = set(self.simulation.list_working_nodes())
        for name in self.absences.keys() - working:
            self.absences[name].append(now)
        can_tell = working - self.refused_nodes - self.lost_nodes
        if serving:
            # A node that cannot reach the serving one sees only votes, which do not prove that
            # the service runs.
            can_tell = set(list_reachable_nodes(serving, can_tell, self.simulation.cuts))
        self.record_active_node()
        self.check_outage_is_current(must_report=can_tell and not serving)
        if self.is_last_message_true(serving) or not can_tell:
            self.outdated_since = None
        elif self.outdated_since is None:
            self.outdated_since = now
        else:
            assert now - self.outdated_since <= MAX_OUTDATED_SECONDS, (
                f"at {now:.0f} s, {serving or 'no node'} serves, but the web hook has:"
                f" {self.story[-3:]}"
            )
        self.simulation.at(now + SAMPLE_SECONDS, self.sample)

    def has_sender_watched_since(self, message, moment):
        return not any(moment <= at <= message.at for at in self.absences[message.sender])

    def check_outages(self):
        """Fail if a long outage lacks a message or its length, or if a message has invented one."""
        for began_at, ended_at in self.outages:
            earlier = [each for each in self.story if each.at <= ended_at]
            later = [each for each in self.story if each.at > ended_at and each.serving_node]
            if ended_at - began_at > MAX_OUTDATED_SECONDS and earlier and later:
                assert earlier[-1].reports_outage, (began_at, ended_at, earlier[-1])
                if self.has_sender_watched_since(later[0], began_at):
                    assert later[0].outage_seconds, (began_at, ended_at, later[0])
                if "outage of about" not in later[0].text:
                    continue
                shortfall_seconds = ended_at - began_at - later[0].outage_seconds
                if re.search(r"outage of about \d+ min", later[0].text):
                    shortfall_seconds -= 30  # The length is rounded to minutes.
                assert shortfall_seconds <= MAX_LENGTH_ERROR_SECONDS, (began_at, ended_at, later[0])
        outages = [*self.outages, (self.unserved_since or self.simulation.now, self.simulation.now)]
        for message in self.story:
            if message.reports_outage and not message.is_hedged:
                assert self.has_outage_near(outages, message.at), message

    @staticmethod
    def has_outage_near(outages, moment):
        slack = MAX_LENGTH_ERROR_SECONDS
        return any(began - slack <= moment <= ended + slack for began, ended in outages)
