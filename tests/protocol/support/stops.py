"""A simulated cluster whose operator runs `stop`, `publish` and `start`.

The releases are edited by the commands' own functions, and the agent rolls them out. The commands'
work on the nodes, which is to put a hold in place and to lift it, is simulated.
"""

from agent.config.service_stop import ServiceStop, read_service_stop
from deploy.release.service_stop import (
    begin_stop,
    end_stop,
    move_data_to_canary,
    record_version_in_stop,
    request_trial,
)
from tests.protocol.simulator.units import MAIN
from tests.protocol.support.clusters import AGENT
from tests.protocol.support.histories import AgedCluster


class StoppedCluster(AgedCluster):
    """A cluster that notes each version that is started on the data after a restore."""

    def __init__(self, *args):
        self.held_nodes = set()
        self.started_versions = set()
        super().__init__(*args)

    @property
    def release(self):
        return self.nodes["node1"].published_release

    @property
    def version(self):
        return self.release.application.version

    def edit(self, change, *arguments):
        """Publish the release that a function makes of the last one."""
        self.generation = self.release.generation + 1
        release = change(self.release, *arguments)._replace(generation=self.generation)
        for name in self.order:
            self.publish(name, release)

    def hold(self, name):
        node = self.nodes[name]
        self.held_nodes.add(name)
        node.stopped_units = {MAIN: 0}
        node.recorded_manual_stops = (MAIN,)
        node.service_failed = False
        if node.may_start:
            self._set_service_state(node, "stopped")

    def lift_hold(self, name):
        node = self.nodes[name]
        self.held_nodes.discard(name)
        if node.target_reached:
            self.start_unit(name, MAIN)
        else:
            self._forget_stops(node, MAIN)

    def stop(self, name):
        """Run `stop`, which gives a node the data."""
        reached = tuple(node.name for node in self.nodes.values() if node.up)
        self.edit(begin_stop, ServiceStop(name, held=reached))
        for each in reached:
            self.hold(each)
        self.wait_for(lambda: self.active() == [name])
        self.run_for(30)
        assert self.list_serving_versions() == []
        self.started_versions.clear()

    def publish_version(self, text, fault=""):
        """Run `publish --config`."""
        self.version_faults[text] = fault
        changed = self.release._replace(application=self.application(text))
        self.edit(record_version_in_stop, changed)

    def find_awaited_canary(self):
        """Return the node that the coordinator's status names as ready to take the data."""
        _, feature = self.features[read_service_stop(self.release).node]
        return AGENT.find_awaited_canary(feature.state, self.release.application)

    def install_on(self, name):
        """Run `start` until a drained node has installed the version, or has failed to."""
        self.edit(request_trial, name, self.version)
        self.wait_for(lambda: self.find_awaited_canary() == name or self.has_failed())

    def hand_data_over(self, name):
        self.lift_hold(name)
        self.edit(move_data_to_canary, name, self.version)

    def has_failed(self):
        step = self.step
        application = self.release.application
        is_current = step.version == application.version
        return is_current and step.publication == application.publication and step.state == "failed"

    def wait_for_trial(self, name):
        """Run until the version has served on a node for a trial period. Return whether it has."""

        def has_passed():
            state = self.features[name][1].state
            return state.proven_version == self.version and self.active() == [name]

        self.wait_for(lambda: has_passed() or self.has_failed())
        self.run_for(10)
        return not self.has_failed()

    def start_on(self, name):
        """Run `start` until a drained node has tried the version. Return whether it has passed."""
        self.install_on(name)
        if self.has_failed():
            return False
        self.hand_data_over(name)
        return self.wait_for_trial(name)

    def finish_start(self):
        """Run the last step of `start`, and let the other nodes catch up."""
        reached = [node.name for node in self.nodes.values() if node.up]
        for name in self.held_nodes.intersection(reached):
            self.lift_hold(name)
        self.edit(end_stop, reached)
        self.run_for(30)
        self.rest()

    def _start_target(self, node):
        if node.name in self.held_nodes:  # This stands for `ServiceController.restore_hold`.
            self.hold(node.name)
        super()._start_target(node)

    def _start_service(self, node):
        self.started_versions.add(self.installed_version(node.name))
        super()._start_service(node)
