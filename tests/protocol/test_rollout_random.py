"""A new version beside whatever else happens: orders, updates, agents, faults and new machines.

A good one reaches all nodes, a bad one never a second node, and nothing waits for ever.
"""

import random

from tests.protocol.simulate import is_backing_off
from tests.protocol.support.clusters import AGENT, seeds
from tests.protocol.support.releases import OLD_BUILD
from tests.protocol.support.rollouts import OUTAGE_SECONDS, make_rollout_cluster

__all__ = ["make_rollout_cluster"]  # Makes the fixture available here.

MOST_SECONDS = 600
"""So long each node may take for an agent, settings, an application and updates together."""
HOME_SECONDS = 120
"""So long the role may take after that until it is with the first node that can serve."""

USUAL = {"drained": [], "preferred": None, "maintenance_until": None, "failback": "auto"}


class Night:
    """Somebody gives orders, and machines fail."""

    def __init__(self, simulation, seed):
        self.simulation = simulation
        self.draw = random.Random(seed)
        self.text = "one"
        self.generation = 1
        self.log = []
        self.told = {
            **USUAL,
            "patch_requested_at": 0,
            "build": OLD_BUILD,
            "order": list(simulation.order),
        }
        self.told["start_seconds"] = None

    def publish(self, **changes):
        """Each node hears of it when it asks."""
        self.log.append((round(self.simulation.now), self.text, changes))
        self.told |= changes
        prefer = self.told["preferred"]
        if self.told["maintenance_until"] or (prefer and prefer.node in self.told["drained"]):
            self.told["preferred"] = None
        self.generation += 1
        self.simulation.publish_all(self.generation, self.text, **self.told)

    def orders(self):
        """An order, another agent, or updates."""
        draw = self.draw
        now = int(self.simulation.now)
        names = self.simulation.order
        prefer = AGENT.PreferredNode(draw.choice(names), now + draw.choice([60, 300, 3600]))
        wishes = [{"drained": [draw.choice(names)]}, {"drained": []}, {"preferred": prefer}]
        wishes += [{"order": draw.sample(names, len(names))}, {"failback": "never"}]
        wishes += [{"maintenance_until": now + draw.choice([60, 300])}, {"patch_requested_at": now}]
        wishes += [{"patch_requested_at": now}, {"start_seconds": draw.randrange(61, 99)}]
        self.publish(**draw.choice([*wishes, {"build": draw.choice("12") * 64}]))

    def version(self):
        """A new version, the same one again, or an older one."""
        self.text = self.draw.choice(["one", "two", "three", "bad"])
        self.publish()

    def fails(self):
        """A machine is lost, cut off, hangs, has a wrong clock, or is made anew."""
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

    def goes_on(self, most):
        """So many things happen at most."""
        for _ in range(self.draw.randrange(most)):
            self.draw.choice([self.orders, self.orders, self.fails])()
            self.simulation.run_for(self.draw.uniform(1, 250))

    def ends(self, off=""):
        """All is well again, but for a node that is off, and all orders are over."""
        simulation = self.simulation
        simulation.heal()
        simulation.off = off
        for name, node in simulation.nodes.items():
            if name == off and node.up:
                simulation.crash(name)
            elif name != off and not node.up:
                simulation.boot(name)
            node.wall_offset = 0
        self.publish(**USUAL, order=list(simulation.order))


def has_failed(simulation):
    """Whether `publish` has ended with that."""
    return any(
        feature.state.rollout_step.state == "failed" for _, feature in simulation.features.values()
    )


def missing(simulation, told, text):
    """What was ordered, and is not on all nodes that are there. Updates need all nodes."""
    names = [name for name in simulation.order if simulation.nodes[name].up]
    lacking = {
        "application": [name for name in names if simulation.installed_version(name) != text],
        "agent": [name for name in names if simulation.nodes[name].build != told["build"]],
        "settings": [n for n in names if simulation.start_seconds[n] != told["start_seconds"]],
        "updates": [
            n
            for n in names
            if simulation.read_progress(n)[:2] != (told["patch_requested_at"], "done")
        ],
    }
    lacking["updates"] *= bool(told["patch_requested_at"]) and not simulation.off
    return {what: names for what, names in lacking.items() if names}


def has_given_up(simulation, text):
    """Whether the version has failed since it was last published."""
    wanted = simulation.application(text)
    steps = [feature.state.rollout_step for _, feature in simulation.features.values()]
    return ("failed", wanted.version, wanted.publication) in {
        (step.state, step.version, step.publication) for step in steps
    }


def first_able(simulation):
    """The node that should have the role."""
    there = [name for name in simulation.order if simulation.nodes[name].up]
    active = simulation.active()
    return [name for name in there if name in active or not is_backing_off(simulation, name)][:1]


def play(seed, opened):
    """A night of orders and faults. So long it then takes until all is done, and the role home."""
    simulation = opened(seed, look_seconds=5)
    night = Night(simulation, seed)
    names = simulation.order
    simulation.version_faults["bad"] = night.draw.choice([*OUTAGE_SECONDS])
    for _ in range(night.draw.randrange(2, 12)):
        night.draw.choice([night.orders, night.orders, night.version, night.fails])()
        simulation.run_for(night.draw.choice([3, 20, 20, 250]) * night.draw.random())
    night.text = "last"
    # To replace an agent or its settings, or to restart, a node needs a majority without it.
    is_new = (
        night.told["build"],
        night.told["start_seconds"],
        night.told["patch_requested_at"],
    ) != (
        OLD_BUILD,
        None,
        0,
    )
    night.ends(off="" if is_new and len(names) == 3 else night.draw.choice(["", "", "", *names]))
    ended = simulation.now
    while lacking := missing(simulation, night.told, night.text):
        simulation.run_for(20)
        if has_given_up(simulation, "last"):  # as after a node was lost twice with it
            simulation.publish_again("last")
            night.publish()
        seen = lacking, night.log, simulation.rollout_log, simulation.log
        assert simulation.now < ended + MOST_SECONDS * len(names), seen
    arrived = simulation.now
    while simulation.active() != first_able(simulation):
        simulation.run_for(5)
        seen = simulation.active(), night.log, simulation.rollout_log, simulation.log
        assert simulation.now < arrived + HOME_SECONDS, seen
    return arrived - ended, simulation.now - arrived


@seeds(3, 600)
def test_all_that_was_ordered_is_everywhere_in_time_once_faults_have_ended(
    seed, make_rollout_cluster
):
    play(seed, make_rollout_cluster)


@seeds(2, 400)
def test_a_good_version_reaches_all_nodes_and_a_bad_one_never_a_second(seed, make_rollout_cluster):
    simulation = make_rollout_cluster(seed, look_seconds=5)
    night = Night(simulation, seed)
    how = night.draw.choice(["", "", "", *OUTAGE_SECONDS])
    simulation.version_faults["new"] = how
    night.goes_on(3)
    night.text = "new"
    night.publish()
    simulation.run_for(night.draw.uniform(1, 250))
    night.goes_on(4)
    simulation.run_for(300)
    night.ends()
    simulation.run_for(1000)
    for _ in range(2):
        if not how and has_failed(simulation):  # as after a drain: the operator asks once more
            simulation.publish_again("new")
            night.publish()
            simulation.run_for(1000)
    simulation.run_for(500)
    simulation.longest_outage_seconds = simulation.outage_seconds = 0.0
    simulation.run_for(100)

    seen = night.log, simulation.rollout_log
    # A new machine installs what the operator has by then, as its first version.
    anew = {told[2]: told[0] for told in night.log if "anew" in told and "new" in told}
    setups = [told[:2] for told in simulation.rollout_log if told[2:] == ("sets up", "new")]
    begun = {name for when, name in setups if when < anew.get(name, simulation.now)}
    active = simulation.active()
    able = [
        name for name in simulation.order if name in active or not is_backing_off(simulation, name)
    ]
    assert simulation.longest_outage_seconds == 0 or (
        how and "one" not in simulation.installed_versions()
    ), seen
    if how:
        assert len(begun) <= 1, seen
    else:
        assert simulation.installed_versions() == ["new"] * len(simulation.order), seen
        assert active == able[:1], seen
    others = [name for name in simulation.order if name not in active]
    # Nobody takes the role from the only node that serves: what is new for it waits for a repair.
    states = [simulation.nodes[name].state for name in others]
    is_spared = all(state.node_outage or state.rank.tier >= AGENT.Tier.UNFIT for state in states)
    reached = others if is_spared else simulation.order
    updates = {simulation.read_progress(name).step for name in reached}
    assert updates == {"done"} or not night.told["patch_requested_at"], seen
    assert {simulation.nodes[name].build for name in reached} == {night.told["build"]}, seen
