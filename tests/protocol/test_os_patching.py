"""Simulate OS updates in whole clusters. tests/lab/test_patch_days.py uses the real apt."""

import calendar
from dataclasses import replace
from tempfile import TemporaryDirectory
from types import SimpleNamespace

import pytest

from deploy.operations.change.patch import cancel_patching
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
    """Return a factory for clusters. The seed selects the size and the pace."""

    def make_cluster(seed):
        # The default pace takes ten times as long to simulate.
        pace = DEFAULT_PACE if seed % 4 == 0 else ONE_CYCLE_PER_RUN
        simulation = PatchingCluster(replace(pace, nodes=5 if seed % 5 == 0 else 3), seed, tmp_path)
        patch_clock_and_systemd(monkeypatch, simulation)
        return simulation

    return make_cluster


class RandomOperator:
    """Publishes random directives during the first half hour of the OS updates."""

    def __init__(self, simulation, since):
        self.simulation = simulation
        self.since = since
        self.number = 2
        self.build = OLD_BUILD
        simulation.at(simulation.now + 10, self.act)

    def act(self):
        simulation = self.simulation
        draw = self.simulation.random
        names = list(simulation.order)
        directives = {}
        is_over = simulation.now > self.since + HOUR / 2
        if not is_over:
            names = draw.sample(names, len(names))
            self.build = draw.choice([self.build, self.build, "1" * 64])
            directives = self.draw_directives(names)
            simulation.at(simulation.now + draw.choice([10, 40, 100, 200]), self.act)
        self.number += 1
        requested = make_release(
            self.number,
            " ".join(names),
            patch_requested_at=self.since,
            build=self.build,
            **directives,
        )
        publish(simulation, requested, after=[draw.choice([0, 0, 5, 20]) for _ in names])

    def draw_directives(self, names):
        """Draw a failback setting, and possibly a drain, a switchover or a maintenance window."""
        draw = self.simulation.random
        now = int(self.simulation.now)
        drained = names[:1] if draw.random() < 0.3 else []
        directives = {"drained": drained, "failback": draw.choice(["auto", "never", 60])}
        if draw.random() < 0.4:
            directives["preferred"] = AGENT.PreferredNode(
                names[-1], now + draw.choice([45, 120, 600])
            )
        elif draw.random() < 0.3:
            directives["maintenance_until"] = now + draw.choice([60, 300])
        return directives


def request_os_updates(simulation, **directives):
    """Publish a release that requests OS updates, and return the time of the request."""
    simulation.run_until(81)
    since = int(simulation.now)
    publish(
        simulation,
        make_release(2, " ".join(simulation.order), patch_requested_at=since, **directives),
    )
    return since


@seeds(3, 20)
def test_settings_change_during_os_updates_does_not_deadlock(seed, make_patching_cluster):
    simulation = make_patching_cluster(seed)
    since = request_os_updates(simulation)
    last = simulation.order[-1]
    begins = simulation.random.choice(IN_PROGRESS_STEPS)
    while simulation.read_progress(last).step != begins:
        simulation.run_for(1)
    requested = make_release(3, " ".join(simulation.order), patch_requested_at=since)
    publish(simulation, with_start_seconds(requested, 61))
    simulation.run_for(HOUR / 2)
    assert is_fully_patched(simulation, since), simulation.log
    assert {*simulation.start_seconds.values()} == {61}


@seeds(2, 60)
@pytest.mark.sample(None)
def test_os_updates_reach_all_nodes_one_at_a_time_despite_faults(seed, make_patching_cluster):
    simulation = make_patching_cluster(seed)
    since = request_os_updates(simulation)
    faults = Faults(simulation, every_seconds=120)
    if seed % 3:
        faults.start()
    if seed % 2:
        RandomOperator(simulation, since)
    simulation.run_for(HOUR / 2)
    faults.stop()
    while not is_fully_patched(simulation, since):
        simulation.run_for(20)
        assert simulation.now < since + 3 * HOUR, simulation.log


@seeds(1, 20)
def test_os_updates_skip_drained_node_until_it_is_undrained(seed, make_patching_cluster):
    simulation = make_patching_cluster(seed)
    since = request_os_updates(simulation, drained=["node3"])
    simulation.run_for(HOUR / 2)
    steps = {name: simulation.read_progress(name).step for name in simulation.order}
    assert steps == dict.fromkeys(simulation.order, "done") | {"node3": "waits"}
    publish(simulation, make_release(3, " ".join(simulation.order), patch_requested_at=since))
    simulation.run_for(HOUR / 4)
    assert is_fully_patched(simulation, since)


@seeds(1, 20)
def test_offline_node_blocks_os_updates_until_operator_skips_it(seed, make_patching_cluster):
    simulation = make_patching_cluster(seed)
    simulation.run_until(60)
    off = simulation.order[-1]
    simulation.crash(off)
    since = request_os_updates(simulation)
    simulation.run_for(HOUR / 4)
    others = [name for name in simulation.order if name != off]
    assert {simulation.read_progress(name).step for name in others} == {"waits"}
    since = int(simulation.now)
    requested = make_release(
        3, " ".join(simulation.order), patch_requested_at=since, patch_skipped_node=off
    )
    for name in others:
        simulation.publish(name, requested)
    simulation.run_for(HOUR / 2)
    assert {simulation.read_progress(name)[:2] for name in others} == {(since, "done")}, (
        simulation.log
    )


@seeds(1, 20)
def test_no_node_starts_os_updates_after_cancellation(seed, make_patching_cluster):
    simulation = make_patching_cluster(seed)
    requested = make_release(2, " ".join(simulation.order))
    requested = requested._replace(settings=requested.settings._replace(patch_window="Thu 00:01"))
    publish(simulation, requested)  # The simulated clock starts on a Thursday.
    simulation.run_for(simulation.random.uniform(100, 900))
    off = cancel_patching(requested, int(simulation.now))._replace(generation=3)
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


class WeeklyPatching:
    """Three nodes with a weekly patch window. In bad weeks, one node has a problem.

    There is no election, and the agents run three times per hour on patch days only.
    """

    def __init__(self, root, trouble, seed):
        requested = make_release(1)
        requested = requested._replace(
            settings=requested.settings._replace(patch_window="Sun 02:00")
        )
        self.nodes = [
            self.make_node(AGENT.Paths(f"{root}/{name}"), name, requested)
            for name in requested.nodes
        ]
        self.trouble = trouble
        self.faulty_node = self.nodes[seed % 3]
        self.is_bad = False
        self.clock_error_seconds = (-52, 52)[seed % 2] * WEEK
        self.now = SUNDAY
        self.boots = 0
        self.current = self.nodes[0]

    def make_node(self, paths, name, requested):
        """Return an object that serves as both the node's executor and its marker."""
        for directory in (paths.config_dir, paths.boot_id.parent):
            directory.mkdir(parents=True)
        context = AGENT.ClusterContext(
            name, tuple(requested.nodes), (b"key",), AGENT.derive_timing(20, 2, 5)
        )
        known = {"paths": paths, "release": requested, "settings": AGENT.AgentSettings()}
        known |= {"context": context, "failures": AGENT.TaskFailures(), "application": None}
        return SimpleNamespace(**known, name=name, is_active=name == "node1", generation=0)

    def has_trouble(self, trouble, node=None):
        """Return whether a node, by default the current one, has this problem now."""
        return (
            self.is_bad and self.trouble == trouble and self.faulty_node is (node or self.current)
        )

    def wall_seconds(self):
        """Return the wall clock of the current node."""
        return self.now + self.clock_error_seconds * self.has_trouble("a wrong clock")

    def ask_systemd(self, *argv):
        """Simulate systemd and patch.sh on the current node, without delay."""
        etc = self.current.paths.config_dir
        now = AGENT.read_patch_progress(self.current.paths)
        if argv[-1] == "reboot":
            self.boots += 1
            self.current.paths.boot_id.write_text(f"boot{self.boots}\n")
        elif now.step == "lists":
            (etc / "patched").write_text(f"{now.due_at} waits\n")
            (etc / "kept_back").unlink(missing_ok=True)
            if self.has_trouble("packages kept back"):
                (etc / "kept_back").touch()
        # On a full disk, patch.sh cannot even record its failure.
        elif not self.has_trouble("a full disk"):
            boot = (AGENT.read_optional_text(self.current.paths.boot_id) or "").strip()
            (etc / "patched").write_text(f"{now.due_at} restarts {boot}\n")

    def run(self, nodes):
        """Let all nodes publish their progress, and then let each take its next step."""
        for self.current in nodes:
            node = self.current
            now = AGENT.read_patch_progress(self.current.paths)
            node.context = AGENT.apply_patch_progress(node.context, now, node.release)
            node.patch_level = node.context.software.patch_level
            node.is_proven = not now.is_in_progress
            node.is_patching = node.context.software.is_patching
            node.patch_failed = node.context.software.patch_failed
        for self.current in nodes:
            node = self.current
            seen = {each.name: each for each in nodes if each is not node}
            if node.is_active and AGENT.find_update_due_reason(node.context, seen, is_active=True):
                node.is_active = False
                next(iter(seen.values())).is_active = True
            state = SimpleNamespace(has_role=node.is_active, good_cycles=AGENT.MIN_READY_CYCLES)
            view = SimpleNamespace(markers=seen)
            cycle_result = SimpleNamespace(state=state, context=node.context, view=view)
            AGENT.advance_patching(node.paths, node.release, cycle_result, None)
            self.is_overdue(
                [name for name, task in AGENT.RECURRING_TASKS.items() if task.is_failing(node)]
            )

    def is_overdue(self, failing):
        """Record the failing tasks, and return whether any has failed for too long."""
        now = self.wall_seconds()
        self.current.failures = AGENT.update_task_failures(self.current.failures, failing, now)
        since = self.current.failures.failing_since
        return any(
            now - since[name] >= AGENT.RECURRING_TASKS[name].grace_days * 24 * HOUR
            for name in since
        )

    def run_week(self, *, is_bad):
        """Simulate a week. Return whether all nodes were patched, and whether any alerts."""
        self.is_bad = is_bad
        began = self.now
        done = []
        alerts = []
        nodes = [node for node in self.nodes if not self.has_trouble("a node away", node)]
        if not any(node.is_active for node in nodes):
            self.faulty_node.is_active = False
            nodes[0].is_active = True
        for self.now in range(began, began + AGENT.PATCH_WINDOW_SECONDS + HOUR, 1200):
            self.run(nodes)
        evening = self.now
        for self.current in nodes:
            due = began + self.wall_seconds() - self.now
            done.append(
                self.current.patch_level == due and not self.has_trouble("packages kept back")
            )
            for self.now in range(evening, began + WEEK, HOUR):
                is_overdue = self.is_overdue(self.current.failures.failing_since)
            alerts.append(is_overdue or self.current.context.software.patch_failed)
        self.now = began + WEEK
        return done == [True] * 3, any(alerts)


@seeds(1, 6)
@pytest.mark.parametrize(
    "trouble", ["a node away", "packages kept back", "a full disk", "a wrong clock"]
)
def test_weekly_os_updates_either_succeed_or_raise_alert(seed, trouble, monkeypatch):
    with TemporaryDirectory(dir="/dev/shm") as root:  # fsync is fast in memory.
        year = WeeklyPatching(root, trouble, seed)
        patch_clock_and_systemd(monkeypatch, year)
        weeks = [year.run_week(is_bad=10 <= number < 20) for number in range(52)]
    assert weeks[:10] + weeks[20:] == [(True, False)] * 42
    silent = [number for number, week in enumerate(weeks) if not any(week)]
    # Ubuntu may hold packages back for a few days, so the first such week raises no alert.
    assert silent == ([10] if trouble == "packages kept back" else [])
