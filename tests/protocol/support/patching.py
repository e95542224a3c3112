"""A simulated cluster that installs OS updates.

The agent decides, and works on real files. apt and patch.sh are simulated.
"""

from types import SimpleNamespace

from tests.protocol.simulator.simulation import Simulation
from tests.protocol.support.clusters import (
    AGENT,
)
from tests.protocol.support.releases import OLD_BUILD, make_release
from tests.support.contexts import with_status

IN_PROGRESS_STEPS = ("installs", "restarts")


class PatchingCluster(Simulation):
    """A cluster whose nodes install OS updates. `current` is the node whose agent is running."""

    def __init__(self, conditions, seed, root):
        names = [f"node{number + 1}" for number in range(conditions.nodes)]
        self.paths = {name: AGENT.Paths(str(root / name)) for name in names}
        for paths in self.paths.values():
            for directory in (paths.config_dir, paths.boot_id.parent, paths.document_root):
                directory.mkdir(parents=True)
        self.current = None
        self.working = {}
        self.trial_features = {}  # (run, feature), by node.
        self.log = []
        # An example setting from each node's loader.conf.
        self.start_seconds = dict.fromkeys(names)
        super().__init__(conditions, seed, AGENT)
        for node in self.nodes.values():
            node.build = OLD_BUILD
            node.published_release = make_release(1, " ".join(names))

    def wall_seconds(self):
        """Return the wall clock of the current node."""
        return self.current.wall_clock(self.now)

    def read_progress(self, name):
        """Return a node's patch progress, as its own agent reads it."""
        self.current = self.nodes[name]
        return self.get_rules(name).read_patch_progress(self.paths[name])

    def boot(self, name, booted=None):
        super().boot(name, booted)
        self.working[name] = False
        self.paths[name].runtime_dir.mkdir(parents=True, exist_ok=True)
        (self.paths[name].runtime_dir / "active_peer.json").unlink(missing_ok=True)
        self.paths[name].boot_id.write_text(f"boot{self.nodes[name].lifetime_id}\n")

    def get_trial_feature(self, node):
        """Return the node's `PatchTrialFeature` of this run. Older agents get an idle feature."""
        self.current = node
        run, feature = self.trial_features.get(node.name, (None, None))
        facts = SimpleNamespace(
            paths=self.paths[node.name],
            settings=None,
            release=node.current_release,
            context=self.contexts[node.name],
        )
        if not feature or run is not node.run:
            is_current = self.agents[node.name] is AGENT
            feature = (AGENT.PatchTrialFeature if is_current else AGENT.Feature)(facts, None, 0)
            self.trial_features[node.name] = node.run, feature
        feature.node = facts
        return feature

    def _do_report(self, process, cycle_result):
        self.get_trial_feature(process.node).after_cycle(cycle_result)
        yield from super()._do_report(process, cycle_result)

    def _build_context(self, node):
        context = super()._build_context(node)
        if not node.current_release:
            return context
        rules = self.get_rules(node.name)
        updates = self.read_progress(node.name)
        agent = context.software.pending_update
        lacks_settings = self.start_seconds[
            node.name
        ] != node.current_release.settings.optional.get("start_seconds")
        if lacks_settings and not agent:
            reason = AGENT.parse_reason("to change its settings")
            agent = rules.PendingUpdate("build", node.current_release.build, reason)
        requested = rules.apply_patch_progress(context, updates, node.current_release)
        if agent and not updates.is_in_progress:
            requested = with_status(requested, pending_update=agent)
        requested = rules.apply_release_directives(
            node.current_release, requested, node.wall_clock(self.now)
        )
        is_behind = lacks_settings or updates.is_in_progress
        requested = with_status(requested, is_proven=requested.software.is_proven and not is_behind)
        self.contexts[node.name] = with_status(
            requested,
            unfit_reason=None,
            unhealthy_reason=None,
            avoid_reason=None,
            unreachable_reason=None,
        )
        return self.get_trial_feature(node).before_cycle(requested)

    def _finish_run(self, process):
        node = process.node
        cycle_result = process.cycle_result
        pending = cycle_result and cycle_result.context.software.pending_update
        if (
            not (node.current_release and cycle_result)
            or node.leaving
            or (pending and pending.kind == "build")
        ):
            super()._finish_run(process)
            # The node has just replaced its agent and settings.
            if node.current_release and not node.good_runs:
                self.start_seconds[node.name] = node.current_release.settings.optional.get(
                    "start_seconds"
                )
            return
        node.good_runs += 1
        before = self.read_progress(node.name)
        rules = self.get_rules(node.name)
        unable = rules.find_unfit_reason(cycle_result)
        rules.advance_patching(self.paths[node.name], node.current_release, cycle_result, unable)
        self.record_step(node.name, before)

    def record_step(self, name, before):
        """Log a changed step, and assert that an update begins beside no undrained one."""
        if (now := self.read_progress(name)) != before:
            self.log.append((round(self.now), name, now.step))
            busy = [
                each for each in self.order if self.read_progress(each).step in IN_PROGRESS_STEPS
            ]
            assert len(busy) <= len(self.order) // 2, f"{busy} leave no majority: {self.log}"
            if before.step not in IN_PROGRESS_STEPS and name in busy:
                busy = {name} | set(busy).difference(self.contexts[name].drained)
                assert len(busy) < 2, f"{busy} are updating at the same time: {self.log}"

    def ask_systemd(self, *argv):
        """Simulate a systemctl command of the current node's agent."""
        node = self.current
        if argv == ("systemctl", "reboot"):
            if node.name not in self.stopped_timers:
                self.leave(node.name)
                self.at(self.now + self.random.uniform(4, 8), lambda: self.restart(node), node)
        elif not self.working[node.name]:
            self.working[node.name] = True
            self.run_patch_script(node)
        return ""

    def restart(self, node):
        self.crash(node.name)
        again = self.now + self.random.uniform(15, 60)
        self.at(again, lambda: None if node.up else self.boot(node.name))

    def list_updates(self, _):
        """Return the step with which patch.sh ends a node's check for updates."""
        return "waits"

    def run_patch_script(self, node):
        """Simulate patch.sh, which records its progress and restarts Apache when it installs."""
        now = self.read_progress(node.name)
        file = self.paths[node.name].config_dir / "patched"
        installs = now.step == "installs"
        seconds = self.random.uniform(*((30, 200) if installs else (3, 40)))
        boot = (AGENT.read_optional_text(self.paths[node.name].boot_id) or "").strip()
        ends = {"tells": f"done {now.detail}", "installs": f"restarts {boot}"}

        def ended():
            self.working[node.name] = False
            result = ends.get(now.step) or self.list_updates(node.name)
            file.write_text(f"{now.due_at} {result}\n")
            self.record_step(node.name, now)

        if installs:
            self.at(self.now + seconds - 3, lambda: setattr(node, "apache_up", False), node)
            self.at(self.now + seconds - 1, lambda: setattr(node, "apache_up", True), node)
        self.at(self.now + seconds, ended, node)


def with_start_seconds(base, start_seconds):
    """Return a copy of a release with another `start_seconds` setting."""
    return base._replace(settings=base.settings._replace(optional={"start_seconds": start_seconds}))


def is_fully_patched(simulation, since):
    return all(simulation.read_progress(name)[:2] == (since, "done") for name in simulation.order)
