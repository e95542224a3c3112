"""Patch days of whole clusters: the real `patch()` decides, on real files; apt is made up.

tests/lab/test_patch_days.py has the real apt.
"""

import calendar
from dataclasses import replace
from tempfile import TemporaryDirectory
from types import SimpleNamespace

import pytest

from deploy.operations.patch import cancel_patching
from tests.protocol.simulator.faults import Faults
from tests.protocol.support.clusters import (
    AGENT,
    DEFAULT_PACE,
    ONE_CYCLE_PER_RUN,
    patch_clock_and_systemd,
    seeds,
)
from tests.protocol.support.patching import (
    IN_PROGRESS_STEPS,
    PatchingCluster,
    is_fully_patched,
    with_start_seconds,
)
from tests.protocol.support.releases import OLD_BUILD, make_release, publish

HOUR = 3600
WEEK = 7 * 24 * HOUR
SUNDAY = calendar.timegm((2027, 1, 3, 2, 0, 0))


@pytest.fixture
def make_patching_cluster(tmp_path, monkeypatch):
    """A cluster of a seed's size, with its agent's clock and systemd."""

    def opened(seed):
        pace = DEFAULT_PACE if seed % 4 == 0 else ONE_CYCLE_PER_RUN  # ten times the looks
        made = PatchingCluster(replace(pace, nodes=5 if seed % 5 == 0 else 3), seed, tmp_path)
        patch_clock_and_systemd(monkeypatch, made)
        return made

    return opened


class Operators:
    """They go on working on a patch day, for half an hour."""

    def __init__(self, simulation, since):
        self.simulation = simulation
        self.since = since
        self.number = 2
        self.build = OLD_BUILD
        simulation.at(simulation.now + 10, self.order)

    def order(self):
        simulation = self.simulation
        draw = self.simulation.random
        names = list(simulation.order)
        orders = {}
        is_over = simulation.now > self.since + HOUR / 2
        if not is_over:
            names = draw.sample(names, len(names))
            self.build = draw.choice([self.build, self.build, "1" * 64])
            orders = self.drawn(names)
            simulation.at(simulation.now + draw.choice([10, 40, 100, 200]), self.order)
        self.number += 1
        asked = make_release(
            self.number, " ".join(names), patch_requested_at=self.since, build=self.build, **orders
        )
        publish(simulation, asked, after=[draw.choice([0, 0, 5, 20]) for _ in names])

    def drawn(self, names):
        """Another order, a switchover, a drained node, or maintenance for a while."""
        draw = self.simulation.random
        now = int(self.simulation.now)
        drained = names[:1] if draw.random() < 0.3 else []
        orders = {"drained": drained, "failback": draw.choice(["auto", "never", 60])}
        if draw.random() < 0.4:
            orders["preferred"] = AGENT.PreferredNode(names[-1], now + draw.choice([45, 120, 600]))
        elif draw.random() < 0.3:
            orders["maintenance_until"] = now + draw.choice([60, 300])
        return orders


def begin(simulation, **orders):
    """All nodes hold a release that asks for updates from now on; since when."""
    simulation.run_until(81)
    since = int(simulation.now)
    publish(
        simulation, make_release(2, " ".join(simulation.order), patch_requested_at=since, **orders)
    )
    return since


@seeds(3, 20)
def test_updates_and_settings_that_come_seconds_later_do_not_wait_for_each_other(
    seed, make_patching_cluster
):
    simulation = make_patching_cluster(seed)
    since = begin(simulation)
    last = simulation.order[-1]
    begins = simulation.random.choice(IN_PROGRESS_STEPS)
    while simulation.read_progress(last).step != begins:
        simulation.run_for(1)
    asked = make_release(3, " ".join(simulation.order), patch_requested_at=since)
    publish(simulation, with_start_seconds(asked, 61))
    simulation.run_for(HOUR / 2)
    assert is_fully_patched(simulation, since), simulation.log
    assert {*simulation.start_seconds.values()} == {61}


@seeds(2, 60)
def test_whatever_happens_meanwhile_all_nodes_get_their_updates_one_by_one(
    seed, make_patching_cluster
):
    simulation = make_patching_cluster(seed)
    since = begin(simulation)
    faults = Faults(simulation, every_seconds=120)
    if seed % 3:
        faults.start()
    if seed % 2:
        Operators(simulation, since)
    simulation.run_for(HOUR / 2)
    faults.stop()
    while not is_fully_patched(simulation, since):
        simulation.run_for(20)
        assert simulation.now < since + 3 * HOUR, simulation.log


@seeds(1, 20)
def test_nobody_waits_for_a_drained_node_and_it_gets_its_updates_later(seed, make_patching_cluster):
    simulation = make_patching_cluster(seed)
    since = begin(simulation, drained=["node3"])
    simulation.run_for(HOUR / 2)
    steps = {name: simulation.read_progress(name).step for name in simulation.order}
    assert steps == dict.fromkeys(simulation.order, "done") | {"node3": "waits"}
    publish(simulation, make_release(3, " ".join(simulation.order), patch_requested_at=since))
    simulation.run_for(HOUR / 4)
    assert is_fully_patched(simulation, since)


@seeds(1, 20)
def test_a_node_that_is_off_keeps_updates_away_until_an_operator_does_without_it(
    seed, make_patching_cluster
):
    simulation = make_patching_cluster(seed)
    simulation.run_until(60)
    off = simulation.order[-1]
    simulation.crash(off)
    since = begin(simulation)
    simulation.run_for(HOUR / 4)
    others = [name for name in simulation.order if name != off]
    assert {simulation.read_progress(name).step for name in others} == {"waits"}
    since = int(simulation.now)
    asked = make_release(
        3, " ".join(simulation.order), patch_requested_at=since, patch_skipped_node=off
    )
    for name in others:
        simulation.publish(name, asked)
    simulation.run_for(HOUR / 2)
    assert {simulation.read_progress(name)[:2] for name in others} == {(since, "done")}, (
        simulation.log
    )


@seeds(1, 20)
def test_after_off_no_further_node_begins(seed, make_patching_cluster):
    simulation = make_patching_cluster(seed)
    asked = make_release(2, " ".join(simulation.order))
    asked = asked._replace(settings=asked.settings._replace(patch_window="Thu 00:01"))
    publish(simulation, asked)  # the clock begins on a Thursday
    simulation.run_for(simulation.random.uniform(100, 900))
    off = cancel_patching(asked, int(simulation.now))._replace(generation=3)
    publish(simulation, off)
    simulation.run_for(60)
    begun = len(simulation.log)
    simulation.run_for(HOUR)
    assert "installs" not in [step for _, _, step in simulation.log[begun:]], simulation.log
    assert not [
        name
        for name in simulation.order
        if simulation.read_progress(name).step in IN_PROGRESS_STEPS
    ]


class Year:
    """Three nodes with a patch day each week; in bad weeks, one of them is in trouble.

    Nobody votes here, and the agents run on patch days alone, three times an hour.
    """

    def __init__(self, root, trouble, seed):
        asked = make_release(1)
        asked = asked._replace(settings=asked.settings._replace(patch_window="Sun 02:00"))
        self.nodes = [self.node(AGENT.Paths(f"{root}/{name}"), name, asked) for name in asked.nodes]
        self.trouble = trouble
        self.ill = self.nodes[seed % 3]
        self.is_bad = False
        self.clock_error_seconds = (-52, 52)[seed % 2] * WEEK
        self.now = SUNDAY
        self.boots = 0
        self.current = self.nodes[0]

    def node(self, paths, name, asked):
        """What its agent knows; some of it is also what the others see in its marker."""
        for directory in (paths.config_dir, paths.boot_id.parent):
            directory.mkdir(parents=True)
        context = AGENT.ClusterContext(
            name, tuple(asked.nodes), (b"key",), AGENT.derive_timing(20, 2, 5)
        )
        known = {"paths": paths, "release": asked, "settings": AGENT.AgentSettings()}
        known |= {"context": context, "failures": AGENT.TaskFailures(), "application": None}
        return SimpleNamespace(**known, name=name, is_active=name == "node1", generation=0)

    def has(self, trouble, node=None):
        """Whether this node is in that trouble now, or the one whose agent runs."""
        return self.is_bad and self.trouble == trouble and self.ill is (node or self.current)

    def wall_seconds(self):
        """The clock of the node whose agent runs."""
        return self.now + self.clock_error_seconds * self.has("a wrong clock")

    def ask_systemd(self, *argv):
        """What systemd and patch.sh do there, at once."""
        etc = self.current.paths.config_dir
        now = AGENT.read_patch_progress(self.current.paths)
        if argv[-1] == "reboot":
            self.boots += 1
            self.current.paths.boot_id.write_text(f"boot{self.boots}\n")
        elif now.step == "lists":
            (etc / "patched").write_text(f"{now.due_at} waits\n")
            (etc / "kept_back").unlink(missing_ok=True)
            if self.has("packages kept back"):
                (etc / "kept_back").touch()
        elif not self.has("a full disk"):  # on which it can't even write that it failed
            boot = (AGENT.read_optional_text(self.current.paths.boot_id) or "").strip()
            (etc / "patched").write_text(f"{now.due_at} restarts {boot}\n")

    def run(self, nodes):
        """All nodes look, and then each goes on with its updates."""
        for self.current in nodes:
            node = self.current
            now = AGENT.read_patch_progress(self.current.paths)
            node.context = AGENT.apply_patch_progress(node.context, now, node.release)
            node.patch_level = node.context.local.patch_level
            node.is_proven = not now.is_in_progress
            node.is_patching = node.context.local.is_patching
        for self.current in nodes:
            node = self.current
            seen = {each.name: each for each in nodes if each is not node}
            if node.is_active and AGENT.find_update_due_reason(node.context, seen, is_active=True):
                node.is_active = False
                next(iter(seen.values())).is_active = True
            state = SimpleNamespace(has_role=node.is_active, good_cycles=AGENT.MIN_READY_CYCLES)
            looked = SimpleNamespace(markers=seen)
            cycle_result = SimpleNamespace(state=state, context=node.context, view=looked)
            AGENT.advance_patching(node.paths, node.release, cycle_result, None)
            self.is_overdue(
                [name for name, duty in AGENT.RECURRING_TASKS.items() if duty.is_failing(node)]
            )

    def is_overdue(self, failing):
        """Whether something has failed there for too long; this fails now."""
        now = self.wall_seconds()
        self.current.failures = AGENT.update_task_failures(self.current.failures, failing, now)
        since = self.current.failures.failing_since
        return any(
            now - since[name] >= AGENT.RECURRING_TASKS[name].grace_days * 24 * HOUR
            for name in since
        )

    def week(self, *, is_bad):
        """Whether all nodes got all updates in it, and whether people are told at its end."""
        self.is_bad = is_bad
        began = self.now
        done = []
        is_told = []
        nodes = [node for node in self.nodes if not self.has("a node away", node)]
        if not any(node.is_active for node in nodes):
            self.ill.is_active = False
            nodes[0].is_active = True
        for self.now in range(began, began + AGENT.PATCH_WINDOW_SECONDS + HOUR, 1200):
            self.run(nodes)
        evening = self.now
        for self.current in nodes:
            due = began + self.wall_seconds() - self.now
            done.append(self.current.patch_level == due and not self.has("packages kept back"))
            for self.now in range(evening, began + WEEK, HOUR):
                is_overdue = self.is_overdue(self.current.failures.failing_since)
            is_told.append(is_overdue or self.current.context.local.patch_failed)
        self.now = began + WEEK
        return done == [True] * 3, any(is_told)


@seeds(1, 6)
@pytest.mark.parametrize(
    "trouble", ["a node away", "packages kept back", "a full disk", "a wrong clock"]
)
def test_each_week_of_a_year_ends_patched_or_told(seed, trouble, monkeypatch):
    with TemporaryDirectory(dir="/dev/shm") as root:  # where a sync is quick
        year = Year(root, trouble, seed)
        patch_clock_and_systemd(monkeypatch, year)
        weeks = [year.week(is_bad=10 <= number < 20) for number in range(52)]
    assert weeks[:10] + weeks[20:] == [(True, False)] * 42
    silent = [number for number, week in enumerate(weeks) if not any(week)]
    assert silent == [10] * (trouble == "packages kept back")  # Ubuntu may hold some for days
