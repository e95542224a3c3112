"""Combine application rollouts with random directives, updates, faults and new VMs.

A good version must reach all nodes, a bad one must never reach a second node, and nothing may wait
forever.
"""

import random

import pytest

from tests.protocol.simulate import is_backing_off
from tests.protocol.support.clusters import AGENT, seeds
from tests.protocol.support.releases import OLD_BUILD
from tests.protocol.support.rollouts import OUTAGE_SECONDS, make_rollout_cluster

__all__ = ["make_rollout_cluster"]  # Makes the fixture available here.

MAX_UPDATE_SECONDS = 600
"""The time allowed per node for an agent, settings, an application and OS updates together."""
MAX_FAILBACK_SECONDS = 120
"""The time allowed afterwards for the role to reach the most preferred eligible node."""
MAX_REPEATED_OS_UPDATES = 1
"""Faults can fail the round of OS updates that they meet, but not one that begins after them."""

DEFAULT_DIRECTIVES = {
    "drained": [],
    "preferred": None,
    "maintenance_until": None,
    "failback": "auto",
}


class RandomEvents:
    """Publishes random directives and versions, and injects faults."""

    def __init__(self, simulation, seed):
        self.simulation = simulation
        self.draw = random.Random(seed)
        self.text = "one"
        self.generation = 1
        self.repeated_os_updates = 0
        self.log = []
        self.directives = {
            **DEFAULT_DIRECTIVES,
            "patch_requested_at": 0,
            "build": OLD_BUILD,
            "order": list(simulation.order),
        }
        self.directives["start_seconds"] = None

    def publish(self, **changes):
        """Publish a release with these changes to all nodes."""
        self.log.append((round(self.simulation.now), self.text, changes))
        self.directives |= changes
        prefer = self.directives["preferred"]
        if self.directives["maintenance_until"] or (
            prefer and prefer.node in self.directives["drained"]
        ):
            self.directives["preferred"] = None
        self.generation += 1
        self.simulation.publish_all(self.generation, self.text, **self.directives)

    def publish_directive(self):
        """Publish a random directive, agent or request for OS updates."""
        draw = self.draw
        now = int(self.simulation.now)
        names = self.simulation.order
        prefer = AGENT.PreferredNode(draw.choice(names), now + draw.choice([60, 300, 3600]))
        choices = [{"drained": [draw.choice(names)]}, {"drained": []}, {"preferred": prefer}]
        choices += [{"order": draw.sample(names, len(names))}, {"failback": "never"}]
        choices += [
            {"maintenance_until": now + draw.choice([60, 300])},
            {"patch_requested_at": now},
        ]
        choices += [{"patch_requested_at": now}, {"start_seconds": draw.randrange(61, 99)}]
        self.publish(**draw.choice([*choices, {"build": draw.choice("12") * 64}]))

    def repeat_failed_os_updates(self):
        """Request OS updates again if their trial has failed, and return whether it had."""
        simulation = self.simulation
        failed = self.directives["patch_requested_at"], "failed"
        has_failed = failed in [simulation.read_progress(name)[:2] for name in simulation.order]
        if has_failed:
            self.repeated_os_updates += 1
            assert self.repeated_os_updates <= MAX_REPEATED_OS_UPDATES, (self.log, simulation.log)
            self.publish(patch_requested_at=int(simulation.now))
        return has_failed

    def drain_awaited_node(self):
        """Drain the node that stays powered off if the rollout waits for it, as `status` says."""
        simulation = self.simulation
        steps = [feature.state.rollout_step for _, feature in simulation.features.values()]
        is_awaited = any(step.reason == AGENT.AwaitedNode(simulation.off) for step in steps)
        if is_awaited and not self.directives["drained"]:
            self.publish(drained=[simulation.off])

    def version(self):
        """Publish a random version, which may be the current or an older one."""
        self.text = self.draw.choice(["one", "two", "three", "bad"])
        self.publish()

    def inject_fault(self):
        """Crash, disconnect, hang or replace a node, or step its clock."""
        simulation = self.simulation
        draw = self.draw
        name, other = draw.sample(simulation.order, 2)
        node = simulation.nodes[name]
        later = simulation.now + draw.choice([30, 60, 200, 500])
        what = draw.choice(["crash", "crash", "cut", "hang", "clock", "anew"])
        self.log.append((round(simulation.now), what, name, other, self.text))
        if what == "crash" and node.up:
            simulation.crash(name)
            simulation.at(later, lambda: None if node.up else simulation.boot(name))
        elif what == "cut":
            simulation.cut(name, other)
            simulation.at(later, simulation.heal)
        elif what == "hang":
            simulation.hang(name)
            simulation.at(simulation.now + 30, lambda: node.up and simulation.thaw(name))
        elif what == "clock":
            node.wall_offset += draw.choice([3600, 7200, -60, 60])
            node.clock_stepped_at = simulation.now
        elif what == "anew" and all(map(simulation.is_healthy, simulation.order)):
            simulation.replace_vm(name, self.text)

    def run_events(self, limit):
        """Run fewer than `limit` random directives and faults."""
        for _ in range(self.draw.randrange(limit)):
            self.draw.choice([self.publish_directive, self.publish_directive, self.inject_fault])()
            self.simulation.run_for(self.draw.uniform(1, 250))

    def recover(self, off=""):
        """Repair all nodes except `off`, which is powered off, and clear all directives."""
        simulation = self.simulation
        simulation.heal()
        simulation.off = off
        for name, node in simulation.nodes.items():
            if name == off and node.up:
                simulation.crash(name)
            elif name != off and not node.up:
                simulation.boot(name)
            node.wall_offset = 0
        self.publish(**DEFAULT_DIRECTIVES, order=list(simulation.order))


def has_failed(simulation):
    """Return whether any node reports a failed rollout."""
    return any(
        feature.state.rollout_step.state == "failed" for _, feature in simulation.features.values()
    )


def find_outdated_nodes(simulation, directives, text):
    """Return the running nodes that lack each published change. OS updates need all nodes up."""
    names = [name for name in simulation.order if simulation.nodes[name].up]
    lacking = {
        "application": [name for name in names if simulation.installed_version(name) != text],
        "agent": [name for name in names if simulation.nodes[name].build != directives["build"]],
        "settings": [
            n for n in names if simulation.start_seconds[n] != directives["start_seconds"]
        ],
        "updates": [
            n
            for n in names
            if simulation.read_progress(n)[:2] != (directives["patch_requested_at"], "done")
        ],
    }
    if not directives["patch_requested_at"] or simulation.off:
        lacking["updates"] = []
    return {what: names for what, names in lacking.items() if names}


def has_given_up(simulation, text):
    """Return whether the latest publication of this version has failed."""
    wanted = simulation.application(text)
    steps = [feature.state.rollout_step for _, feature in simulation.features.values()]
    return ("failed", wanted.version, wanted.publication) in {
        (step.state, step.version, step.publication) for step in steps
    }


def find_expected_active(simulation):
    """Return a list with the node that should be active."""
    running = [name for name in simulation.order if simulation.nodes[name].up]
    active = simulation.active()
    return [name for name in running if name in active or not is_backing_off(simulation, name)][:1]


def run_until_converged(seed, make_cluster):
    """Run random events. Return the seconds until all nodes are current, and until failback."""
    simulation = make_cluster(seed, look_seconds=5)
    events = RandomEvents(simulation, seed)
    names = simulation.order
    simulation.version_faults["bad"] = events.draw.choice([*OUTAGE_SECONDS])
    for _ in range(events.draw.randrange(2, 12)):
        events.draw.choice(
            [
                events.publish_directive,
                events.publish_directive,
                events.version,
                events.inject_fault,
            ]
        )()
        simulation.run_for(events.draw.choice([3, 20, 20, 250]) * events.draw.random())
    events.text = "last"
    # Updating an agent or its settings, or rebooting, needs a majority without that node.
    needs_majority = (
        events.directives["build"] != OLD_BUILD
        or events.directives["start_seconds"] is not None
        or events.directives["patch_requested_at"] != 0
    )
    events.recover(
        off="" if needs_majority and len(names) == 3 else events.draw.choice(["", "", "", *names])
    )
    ended = simulation.now
    while lacking := find_outdated_nodes(simulation, events.directives, events.text):
        simulation.run_for(20)
        events.drain_awaited_node()
        if has_given_up(simulation, "last"):  # For example, the canary was lost twice.
            simulation.publish_again("last")
            events.publish()
        if events.repeat_failed_os_updates():  # For example, an updated node was lost twice.
            ended = simulation.now
        details = lacking, events.log, simulation.rollout_log, simulation.log
        assert simulation.now < ended + MAX_UPDATE_SECONDS * len(names), details
    arrived = simulation.now
    while simulation.active() != find_expected_active(simulation):
        simulation.run_for(5)
        details = simulation.active(), events.log, simulation.rollout_log, simulation.log
        assert simulation.now < arrived + MAX_FAILBACK_SECONDS, details
    return arrived - ended, simulation.now - arrived


@seeds(3, 600)
@pytest.mark.sample(30)
def test_all_published_changes_reach_all_nodes_after_faults_end(seed, make_rollout_cluster):
    run_until_converged(seed, make_rollout_cluster)


@seeds(2, 400)
@pytest.mark.sample(20)
def test_only_working_version_spreads_under_random_faults(seed, make_rollout_cluster):
    simulation = make_rollout_cluster(seed, look_seconds=5)
    events = RandomEvents(simulation, seed)
    how = events.draw.choice(["", "", "", *OUTAGE_SECONDS])
    simulation.version_faults["new"] = how
    events.run_events(3)
    events.text = "new"
    events.publish()
    simulation.run_for(events.draw.uniform(1, 250))
    events.run_events(4)
    simulation.run_for(300)
    events.recover()
    simulation.run_for(1000)
    for _ in range(2):
        # For example after a drain. The operator publishes again.
        if not how and has_failed(simulation):
            simulation.publish_again("new")
            events.publish()
            simulation.run_for(1000)
    if events.repeat_failed_os_updates():
        simulation.run_for(2000)
    simulation.run_for(500)
    simulation.longest_outage_seconds = simulation.outage_seconds = 0.0
    simulation.run_for(100)

    details = events.log, simulation.rollout_log
    # A new VM installs the operator's current version, outside the rollout.
    replaced_at = {entry[2]: entry[0] for entry in events.log if "anew" in entry and "new" in entry}
    setups = [entry[:2] for entry in simulation.rollout_log if entry[2:] == ("sets up", "new")]
    begun = {name for when, name in setups if when < replaced_at.get(name, simulation.now)}
    active = simulation.active()
    able = [
        name for name in simulation.order if name in active or not is_backing_off(simulation, name)
    ]
    assert simulation.longest_outage_seconds == 0 or (
        how and "one" not in simulation.installed_versions()
    ), details
    if how:
        assert len(begun) <= 1, details
    else:
        assert simulation.installed_versions() == ["new"] * len(simulation.order), details
        assert active == able[:1], details
    others = [name for name in simulation.order if name not in active]
    # If no other node can serve, the active node's own updates wait for a repair.
    states = [simulation.nodes[name].state for name in others]
    has_no_successor = all(
        state.node_outage or state.rank.tier >= AGENT.Tier.UNFIT for state in states
    )
    reached = others if has_no_successor else simulation.order
    updates = {simulation.read_progress(name).step for name in reached}
    # No node installs OS updates while the service works nowhere.
    works_nowhere = how and "one" not in simulation.installed_versions()
    # OS updates also wait for new settings, which the active node cannot apply without a successor.
    pending = simulation.contexts[active[0]].software.pending_update if active else None
    awaits_settings = has_no_successor and pending and pending.kind == AGENT.UpdateKind.AGENT
    are_updates_due = events.directives["patch_requested_at"] and not works_nowhere
    assert updates == {"done"} or awaits_settings or not are_updates_due, details
    assert {simulation.nodes[name].build for name in reached} == {events.directives["build"]}, (
        details
    )
