"""Roll out new application versions in simulated clusters."""

import os

import pytest

from tests.protocol.simulate import is_backing_off
from tests.protocol.simulator.faults import Faults
from tests.protocol.simulator.services import LIMIT_STARTS, MIGRATES
from tests.protocol.support.clusters import AGENT, seeds
from tests.protocol.support.releases import NEW_BUILD
from tests.protocol.support.rollouts import (
    OUTAGE_SECONDS,
    SERVICE,
    make_rollout_cluster,
)
from tests.support.messages import names

__all__ = ["make_rollout_cluster"]  # Makes the fixture available here.


def find_other_versions(simulation, version):
    """Return the installed version of each node that does not have `version`."""
    installed = {name: simulation.installed_version(name) for name in simulation.order}
    return {name: text for name, text in installed.items() if text != version}


@seeds(1, 40)
def test_new_version_is_tested_on_one_node_before_others_install_it(seed, make_rollout_cluster):
    simulation = make_rollout_cluster(seed)
    simulation.publish_all(2, "two")
    simulation.run_for(600)
    assert simulation.installed_versions() == ["two"] * len(simulation.order), (
        simulation.rollout_log
    )
    last, first, *rest = simulation.order
    began = {name: at for at, name, what, *_ in simulation.rollout_log if what == "sets up"}
    assert [*began] == [first, last, *rest]
    assert began[last] - began[first] > AGENT.VERSION_TRIAL_SECONDS
    assert simulation.active_history() == ["node1", first, "node1"], simulation.rollout_log


@seeds(1, 10)
def test_node_begins_installation_within_a_few_cycles_of_its_order(seed, make_rollout_cluster):
    """A majority must hear of the step first, but no node waits for the end of its pass."""
    simulation = make_rollout_cluster(seed)
    simulation.publish_all(2, "two")
    simulation.run_for(600)
    ordered_at = {}
    waits = {}
    for at, name, *fields in simulation.rollout_log:
        if fields[0] == "sets up":
            waits.setdefault(name, at - ordered_at[name])
        else:
            ordered_at.setdefault(AGENT.RolloutStep(*fields).node, at)
    assert len(waits) == len(simulation.order)
    assert max(waits.values()) <= 4 * SERVICE.look_seconds, simulation.rollout_log


@seeds(1, 10)
def test_installation_begins_as_soon_as_an_earlier_setup_has_ended(seed, make_rollout_cluster):
    simulation = make_rollout_cluster(seed)
    running_flag = simulation.paths["node2"].config_dir / "setup.tries"
    running_flag.touch()
    os.utime(running_flag, (AGENT.time.time(),) * 2)
    simulation.publish_all(2, "two")
    simulation.run_for(60 + 2 * seed)
    assert simulation.installed_version("node2") == "one"
    running_flag.unlink()
    simulation.run_for(2 * SERVICE.look_seconds)
    assert simulation.installed_version("node2") == "two"


RARE_FAULTS = [pytest.param(how, marks=pytest.mark.long) for how in ("fails", "ends", "hangs")]


@pytest.mark.parametrize("how", ["setup", "ends after a minute", "waits", *RARE_FAULTS])
@seeds(1, 20)
def test_bad_version_does_not_spread_beyond_canary_node(how, seed, make_rollout_cluster):
    simulation = make_rollout_cluster(seed)
    others = ["one"] * (len(simulation.order) - 1)
    simulation.version_faults["bad"] = how
    simulation.publish_all(2, "bad")
    simulation.run_for(400 + OUTAGE_SECONDS[how])
    assert simulation.installed_versions() == ["one", "bad", *others[1:]]
    assert simulation.active() == ["node1"], simulation.rollout_log
    assert simulation.longest_outage_seconds < OUTAGE_SECONDS[how]
    if how == "fails":  # The canary gets one round of restarts from systemd, and no second one.
        assert len(simulation.nodes["node2"].service_starts) == LIMIT_STARTS
    moves = len(simulation.terms)
    simulation.publish_all(3, "one")  # Go back to the old version.
    simulation.run_for(100)
    assert simulation.installed_versions() == ["one", *others]
    assert simulation.active() == ["node1"]
    assert len(simulation.terms) == moves


@seeds(1, 10)
def test_new_version_may_migrate_data_for_minutes_on_first_start(seed, make_rollout_cluster):
    simulation = make_rollout_cluster(seed)
    simulation.version_faults["two"] = MIGRATES
    simulation.publish_all(2, "two")
    simulation.run_for(1200)
    assert simulation.installed_versions() == ["two"] * len(simulation.order), (
        simulation.rollout_log
    )
    assert simulation.active_history() == ["node1", "node2", "node1"], simulation.rollout_log
    assert any(names(due, 600) for due in simulation.due_messages)  # This is the time limit.


@seeds(1, 10)
def test_rollout_waits_for_running_timer_job(seed, make_rollout_cluster):
    simulation = make_rollout_cluster(seed)
    simulation.at(
        simulation.now + 1800, lambda: setattr(simulation.nodes["node1"], "job_started_at", None)
    )
    simulation.nodes["node1"].job_started_at = simulation.now
    simulation.publish_all(2, "two")
    simulation.run_for(1790)
    assert simulation.active_history() == ["node1"], simulation.rollout_log
    assert any("backup.service" in due for due in simulation.due_messages)
    simulation.run_for(600)
    assert simulation.installed_versions() == ["two"] * len(simulation.order), (
        simulation.rollout_log
    )


@seeds(1, 10)
def test_fixed_version_rolls_out_after_failed_version(seed, make_rollout_cluster):
    simulation = make_rollout_cluster(seed)
    simulation.version_faults["bad"] = "fails"
    simulation.publish_all(2, "bad")
    simulation.run_for(200)
    simulation.publish_all(3, "two")
    simulation.run_for(700)
    assert simulation.installed_versions() == ["two"] * len(simulation.order), (
        simulation.rollout_log
    )
    assert simulation.active() == ["node1"]


@pytest.mark.parametrize("name", ["node1", pytest.param("node3", marks=pytest.mark.long)])
@seeds(1, 10)
def test_replacement_vm_with_failed_version_does_not_become_active(
    seed, name, make_rollout_cluster
):
    simulation = make_rollout_cluster(seed)
    simulation.version_faults["bad"] = "ends"
    simulation.publish_all(2, "bad")
    simulation.run_for(200)
    simulation.replace_vm(name, "bad")
    simulation.run_for(300)
    (other,) = {"node1", "node3"} - {name}
    assert simulation.active() == [other], simulation.rollout_log
    assert simulation.longest_outage_seconds < 20


@seeds(1, 10)
def test_rollout_skips_offline_node_unless_it_is_the_canary(seed, make_rollout_cluster):
    simulation = make_rollout_cluster(seed)
    simulation.crash("node2")
    simulation.run_for(60)
    simulation.publish_all(2, "two")
    simulation.run_for(500)
    assert find_other_versions(simulation, "two") == {"node2": "one"}
    assert simulation.active() == ["node1"]
    simulation.boot("node2")
    simulation.run_for(200)
    assert not find_other_versions(simulation, "two")
    assert simulation.active() == ["node1"]
    simulation.publish_all(3, "bad")  # This version takes its VM down.
    while simulation.active() != ["node2"]:
        simulation.run_for(5)
    simulation.run_for(20)
    simulation.crash("node2")
    simulation.run_for(700)
    assert find_other_versions(simulation, "two") == {"node2": "bad"}, simulation.rollout_log
    simulation.boot("node2")
    simulation.run_for(100)
    assert find_other_versions(simulation, "two") == {"node2": "bad"}, simulation.rollout_log
    assert simulation.active() == ["node1"]


@seeds(1, 10)
def test_rollout_waits_while_service_is_manually_stopped(seed, make_rollout_cluster):
    simulation = make_rollout_cluster(seed)
    simulation.stop_service_manually("node1", 300)
    simulation.run_for(10)
    simulation.publish_all(2, "two")
    simulation.run_for(280)
    assert simulation.installed_versions() == ["one"] * len(simulation.order)
    simulation.run_for(100)
    assert simulation.installed_version("node2") == "two"


@seeds(1, 10)
def test_first_application_version_is_tested_on_one_node_only(seed, make_rollout_cluster):
    simulation = make_rollout_cluster(seed, first=None)
    # node2 was recreated after the files had changed.
    simulation.install("node2", "two")
    simulation.run_for(60)
    shown = [node.markers["node1"].proven_version for node in [*simulation.nodes.values()][1:]]
    assert {*shown} == {None}  # The files differ, and no release names a version.
    simulation.version_faults["two"] = "ends"
    simulation.set_service_fault(["node2"], "ends")  # node2 already has the bad version.
    simulation.publish_all(2, "two")
    simulation.run_for(300)
    assert simulation.active() == ["node1"], simulation.rollout_log
    assert find_other_versions(simulation, "one") == {"node2": "two"}


class RandomOperator:
    """Randomly publishes versions and directives, requests OS updates and replaces VMs."""

    def __init__(self, simulation):
        self.simulation = simulation
        self.draw = simulation.random
        self.generation = 1
        self.text = "one"
        self.patch = 0
        self.enabled = True
        simulation.version_faults |= {f"bad {how}": how for how in OUTAGE_SECONDS}
        simulation.version_faults["three"] = MIGRATES
        self.act()

    def act(self):
        if not self.enabled:
            return
        simulation = self.simulation
        draw = self.draw
        now = int(self.simulation.now)
        names = draw.sample(simulation.order, len(simulation.order))
        kind = draw.choice(["version", "version", "version", "order", "updates", "machine"])
        if kind == "version":
            self.text = draw.choice(["one", "two", *simulation.version_faults])
        elif kind == "updates":
            self.patch = now
        elif kind == "machine" and all(map(simulation.is_healthy, names)):
            simulation.replace_vm(names[0], self.text)
        directives = [
            {},
            {"drained": names[:1]},
            {"preferred": AGENT.PreferredNode(names[1], now + 200)},
        ]
        directives += [
            {"maintenance_until": now + 200},
            {"build": NEW_BUILD},
            {"failback": "never"},
        ]
        self.publish(**draw.choice(directives) if kind == "order" else {})
        simulation.at(simulation.now + draw.choice([20, 150, 300]), self.act)

    def publish(self, **directives):
        self.generation += 1
        self.simulation.publish_all(
            self.generation, self.text, patch_requested_at=self.patch, **directives
        )


@seeds(1, 60)
@pytest.mark.sample(None)
def test_latest_version_reaches_all_nodes_after_random_faults(seed, make_rollout_cluster):
    simulation = make_rollout_cluster(seed)
    faults = Faults(simulation, every_seconds=60)
    operators = RandomOperator(simulation)
    faults.start()
    simulation.run_for(900)
    faults.stop()
    operators.enabled = False
    operators.text = "last"
    operators.publish()
    for node in simulation.nodes.values():
        node.job_started_at = None  # The rollout would wait up to an hour for a job.
    simulation.run_for(500 * len(simulation.order))  # The nodes install OS updates in turn.
    assert simulation.installed_versions() == ["last"] * len(simulation.order), (
        simulation.rollout_log
    )
    active = simulation.active()
    able = [
        name for name in simulation.order if name in active or not is_backing_off(simulation, name)
    ]
    assert active == able[:1]
