"""Correct the first application version of a simulated cluster, whose setup fails on every node."""

import pytest

from tests.protocol.support.clusters import AGENT, seeds
from tests.protocol.support.rollouts import RolloutCluster, make_rollout_cluster

__all__ = ["make_rollout_cluster"]  # Makes the fixture available here.


class NeverActiveCluster(RolloutCluster):
    """A new cluster in which the setup of version "one" has not succeeded on any node."""

    def install(self, name, text):
        super().install(name, text)
        self.version_faults["one"] = "setup"
        (self.paths[name].config_dir / "setup.done").unlink()

    def settle(self):
        self.run_until(81)
        assert self.active() == []


def list_proven_versions(simulation):
    return [simulation.features[name][1].state.proven_version for name in simulation.order]


@seeds(1, 10)
def test_cluster_serves_once_a_corrected_version_is_published(seed, make_rollout_cluster):
    simulation = make_rollout_cluster(seed, kind=NeverActiveCluster)
    count = len(simulation.order)
    simulation.version_faults["also bad"] = "setup"
    simulation.publish_all(2, "also bad")
    simulation.run_for(150)
    assert simulation.installed_versions() == ["also bad"] * count
    assert simulation.active() == []
    simulation.publish_all(3, "good")
    simulation.run_for(400)
    assert list_proven_versions(simulation) == [simulation.application("good").version] * count
    assert simulation.active() == ["node1"], simulation.rollout_log


@pytest.mark.parametrize(("fault", "expected"), [("", "two"), ("ends after a minute", "one")])
@seeds(1, 10)
def test_corrected_version_reaches_a_working_node_only_after_its_trial(
    fault, expected, seed, make_rollout_cluster
):
    simulation = make_rollout_cluster(seed, kind=NeverActiveCluster)
    simulation.version_faults["two"] = fault
    simulation.publish_all(2, "two", drained=["node3"])
    simulation.run_for(25)
    (simulation.paths["node3"].config_dir / "setup.done").touch()
    while not simulation.active():
        assert simulation.now < 300
        simulation.run_for(1)
    simulation.publish_all(3, "two")
    simulation.run_for(AGENT.VERSION_TRIAL_SECONDS - 5)
    assert simulation.installed_version("node3") == "one"
    simulation.run_for(300)
    assert simulation.installed_version("node3") == expected, simulation.rollout_log
