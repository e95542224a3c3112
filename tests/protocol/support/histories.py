"""A simulated cluster that goes through several rollouts, and notes which versions serve."""

from tests.protocol.support.rollouts import RolloutCluster
from tests.support.contexts import with_status

MAX_WAIT_SECONDS = 900
REST_SECONDS = 60
"""A rollout has come to rest if its step has not changed for this long."""


class AgedCluster(RolloutCluster):
    """A cluster whose operator changes one thing at a time, as the commands do."""

    def __init__(self, *args):
        self.generation = 1
        self.published = "one"
        self.directives = {"drained": []}
        self.stops_when_unhealthy = False  # This stands for `unhealthy = "stop"`.
        self.served_versions = set()
        super().__init__(*args)

    @property
    def step(self):
        """The newest rollout step that any node knows."""
        steps = [feature.state.rollout_step for _, feature in self.features.values()]
        return max(steps, key=lambda step: step.sort_key)

    def change(self, version=None, **directives):
        """Publish a release that differs from the last one by a version or by directives."""
        self.generation += 1
        self.published = version or self.published
        self.directives |= directives
        self.publish_all(self.generation, self.published, **self.directives)

    def roll_out(self, version, fault="", **directives):
        """Publish a version, and run until its rollout has come to rest."""
        self.version_faults[version] = fault
        self.change(version, **directives)
        self.rest()

    def wait_for(self, condition):
        deadline = self.now + MAX_WAIT_SECONDS
        while not condition():
            assert self.now < deadline, self.rollout_log
            self.run_for(1)

    def wait_for_next_installation(self):
        """Run until a node is told to install the proven version, and return its name."""
        self.wait_for(lambda: self.step.state == "proven" and self.step.node)
        return self.step.node

    def rest(self):
        """Run until the rollout has ended or is blocked, and no node begins to catch up."""

        def stays_idle():
            step = self.step
            if step.state not in ("failed", "waits") and step.node:
                return False
            self.run_for(REST_SECONDS)
            return self.step == step

        self.wait_for(stays_idle)

    def watch_versions(self, seconds):
        """Run for a while, and return the versions that have served clients meanwhile."""
        self.served_versions.clear()
        self.run_for(seconds)
        return self.served_versions

    def crash_server(self):
        """Crash the server on the active node once. systemd restarts it."""
        (name,) = self.active()
        self.fail_service(name)

    def break_published_version(self):
        """Crash the server, and let each further start of its version fail."""
        self.version_faults[self.published] = "fails"
        names = [name for name in self.order if self.installed_version(name) == self.published]
        self.set_service_fault(names, "fails")
        self.crash_server()

    def _build_context(self, node):
        context = self.contexts[node.name]
        self.contexts[node.name] = with_status(context, stop_when_unfit=self.stops_when_unhealthy)
        return super()._build_context(node)

    def list_serving_versions(self):
        names = [name for name, node in self.nodes.items() if self.serves_clients(node)]
        return [self.installed_version(name) for name in names]

    def _check_liveness(self):
        self.served_versions.update(self.list_serving_versions())
        super()._check_liveness()
