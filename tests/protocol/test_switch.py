"""Deploy versions in place in a simulated cluster. test_switch_faults.py interrupts that."""

from operator import attrgetter

import pytest

from agent.runtime.start_watch import StartWatch, save_start_watch
from agent.version.switch.order import SwitchPhase
from tests.agent.test_escaped_starts import Group, create_group
from tests.protocol.simulator.agents import load_agent
from tests.protocol.support import switches
from tests.protocol.support.clusters import AGENT
from tests.protocol.support.mutations import SWITCHES
from tests.protocol.support.previous_release import replace_agent
from tests.protocol.support.releases import LONG
from tests.protocol.support.switches import UNIT_PATH
from tests.support.builds import write_tree
from tests.support.quick_openssl import quick_openssl  # noqa: F401 - a fixture

make_switching_cluster = switches.make_switching_cluster


@pytest.fixture
def cluster(make_switching_cluster):
    return make_switching_cluster()


def begin_trial(cluster, version="two"):
    cluster.change(version)
    cluster.wait_for(lambda: cluster.get_phase("node1") == SwitchPhase.SERVING)
    cluster.run_for(6)


def list_installations(cluster):
    return [entry[1:] for entry in cluster.rollout_log if entry[2] == "sets up"]


def test_good_build_restarts_the_server_once_and_moves_nothing(cluster):
    begin_trial(cluster)
    assert cluster.installed_versions() == ["two", "one", "one"]
    assert cluster.status_entries["node1"]["application"] == ""
    cluster.assert_ends_with_one_version("two")
    assert cluster.starts == [("node1", "two")]
    assert cluster.active_history() == ["node1"]
    assert not list_installations(cluster)


@pytest.mark.parametrize("fault", ["fails", "ends", "download", pytest.param("waits", marks=LONG)])
def test_bad_build_is_undone_in_place_and_the_next_one_passes(cluster, fault):
    cluster.version_faults["two"] = fault
    cluster.change("two")
    cluster.assert_ends_with_one_version("one")
    cluster.change("three")
    cluster.assert_ends_with_one_version("three")
    assert cluster.active_history() == ["node1"]
    assert not list_installations(cluster)


@LONG
@pytest.mark.sample(None)
@pytest.mark.parametrize(("start_seconds", "limit_seconds"), [(60, 600), (800, 800)])
def test_start_in_place_may_take_ten_minutes_or_start_seconds(
    cluster, start_seconds, limit_seconds
):
    for name, context in cluster.contexts.items():
        service = context.service._replace(start_seconds=start_seconds)
        cluster.contexts[name] = context._replace(service=service)
    cluster.version_faults["two"] = "waits"
    cluster.change("two")
    cluster.wait_for(lambda: cluster.get_phase("node1") == SwitchPhase.RESTARTING)
    cluster.run_for(limit_seconds - 10)
    assert cluster.get_phase("node1") == SwitchPhase.RESTARTING
    cluster.run_for(30)
    assert cluster.list_serving_versions() == ["one"]
    assert cluster.active_history() == ["node1"]


def test_crash_of_the_server_during_the_trial_is_undone_in_place(cluster):
    begin_trial(cluster)
    cluster.crash_server()
    cluster.assert_ends_with_one_version("one")
    assert cluster.active_history() == ["node1"]

    cluster.publish_again("two")
    cluster.change("two")
    cluster.assert_ends_with_one_version("two")
    assert cluster.active_history() == ["node1"]


def test_build_that_fails_a_health_check_is_undone_in_place(cluster):
    begin_trial(cluster)
    cluster.unhealthy["node1"] = "its health check failed"
    cluster.wait_for(lambda: cluster.installed_version("node1") == "one")
    cluster.unhealthy.clear()
    cluster.assert_ends_with_one_version("one")
    assert cluster.active_history() == ["node1"]


@pytest.mark.rotating
@pytest.mark.parametrize("phase", [SwitchPhase.READY, SwitchPhase.RESTARTING, SwitchPhase.SERVING])
def test_failure_of_a_kept_server_causes_a_failover(cluster, phase):
    cluster.change("two")
    while cluster.get_phase("node1") != phase:
        cluster.run_for(0.1)
        assert cluster.now < 200
    cluster.break_kept_server("node1")
    cluster.run_for(30)
    assert cluster.active() == ["node2"]
    assert cluster.list_serving_versions() == ["one"]
    cluster.broken_parts.clear()
    cluster.assert_ends_with_one_version("one")


@pytest.mark.parametrize("fault", ["fails", "waits"])
def test_old_build_that_does_not_come_back_causes_a_failover(cluster, fault):
    cluster.version_faults |= {"two": "fails", ("node1", "one"): fault}
    cluster.change("two")
    cluster.wait_for(lambda: cluster.active() == ["node2"])
    cluster.run_for(10)
    assert cluster.list_serving_versions() == ["one"]
    assert cluster.longest_outage_seconds < cluster.get_start_seconds() + 30
    cluster.version_faults.clear()
    cluster.assert_ends_with_one_version("one")


def leave_worker_outside_the_service(cluster):
    paths = cluster.paths["node1"]
    write_tree(paths.transient_units_dir, {"worker.service": ""})
    groups = ("system.slice/worker.service",)
    term = cluster.nodes["node1"].state.term
    save_start_watch(paths, StartWatch(term, served_at=1, suspects=groups, escaped=groups))


def test_process_that_escapes_from_a_bad_build_is_ended_by_a_failover(cluster):
    begin_trial(cluster)
    leave_worker_outside_the_service(cluster)
    cluster.run_for(40)
    assert cluster.active_history()[:2] == ["node1", "node2"]
    cluster.assert_ends_with_one_version("one")


@pytest.mark.parametrize(("slice_name", "moves"), [("system", True), ("active", False)])
def test_process_of_a_build_that_crashes_at_once_is_ended_by_a_failover(cluster, slice_name, moves):
    cluster.version_faults["two"] = "fails"
    cluster.change("two")
    cluster.wait_for(lambda: ("node1", "two") in cluster.starts)
    create_group(cluster.paths["node1"], Group(f"{slice_name}.slice/helper.service"))
    cluster.assert_ends_with_one_version("one")
    assert ("node2" in cluster.active_history()) == moves


def test_service_with_an_escaped_process_moves_for_its_next_build(cluster):
    leave_worker_outside_the_service(cluster)
    cluster.change("two")
    cluster.wait_for(lambda: cluster.list_serving_versions() == ["two"])
    assert cluster.active() != ["node1"]


def test_failback_waits_for_the_end_of_the_trial(cluster):
    cluster.change(drained=["node1"])
    cluster.wait_for(lambda: cluster.active() == ["node2"])
    cluster.run_for(20)
    cluster.change("two")
    cluster.wait_for(lambda: cluster.get_phase("node2"))
    cluster.change(drained=[])
    cluster.assert_ends_with_one_version("two")


def test_node_stays_passive_until_it_has_restored_its_files(cluster):
    begin_trial(cluster)
    cluster.crash("node1")
    cluster.program_start_seconds = 90
    cluster.boot("node1")
    cluster.run_for(80)
    assert cluster.active() == ["node2"]
    cluster.assert_ends_with_one_version("one")


def test_version_is_undone_if_only_its_node_knew_that_it_had_passed(cluster):
    begin_trial(cluster)
    while cluster.step.state != "proven":
        cluster.run_for(0.1)
        assert cluster.now < 200
    cluster.cut("node1", "node2")
    cluster.cut("node1", "node3")
    cluster.run_for(4)
    cluster.crash("node1")
    cluster.heal()
    cluster.run_for(30)
    assert cluster.step.state == "failed"
    cluster.program_start_seconds = 10
    cluster.boot("node1")
    cluster.assert_ends_with_one_version("one")


def test_change_of_the_base_moves_the_service(cluster):
    cluster.change("two+packages")
    cluster.assert_ends_with_one_version("two+packages")
    assert cluster.starts[0] == ("node2", "two+packages")
    assert not [write for write in cluster.writes if write[1] == "program"]


@pytest.mark.parametrize("name", ["node1", "node2"])
def test_node_with_an_edited_unit_file_gets_the_version_from_the_installer(cluster, name):
    cluster.locate(name, UNIT_PATH).write_text("edited by a setup script")
    cluster.change("two")
    cluster.assert_ends_with_one_version("two")
    assert (name, "sets up", "two") in list_installations(cluster)
    assert cluster.starts[0] == ("node2" if name == "node1" else "node1", "two")


def test_standby_that_cannot_download_the_build_keeps_a_whole_version(cluster):
    begin_trial(cluster)
    cluster.version_faults["two"] = "download"  # The simulated installer needs no download.
    cluster.assert_ends_with_one_version("two")
    assert cluster.active_history() == ["node1"]


def test_version_without_a_standby_to_fall_back_on_is_not_tried(cluster):
    cluster.change("two", drained=["node2", "node3"])
    cluster.run_for(60)
    assert cluster.step.state == "waits"
    assert not cluster.starts


TESTS_BY_RULE = {
    "a node with a journal becomes active": test_node_stays_passive_until_it_has_restored_its_files,
    "an undoing that hangs causes no failover": lambda cluster: (
        test_old_build_that_does_not_come_back_causes_a_failover(cluster, "waits")
    ),
}


@pytest.mark.parametrize("rule", SWITCHES)
def test_simulation_catches_each_injected_bug(rule, cluster, monkeypatch):
    get_function = attrgetter(SWITCHES[rule].scope)
    broken = get_function(load_agent(SWITCHES[rule]))
    monkeypatch.setattr(get_function(AGENT), "__code__", broken.__code__)
    test = TESTS_BY_RULE.get(rule, test_version_is_undone_if_only_its_node_knew_that_it_had_passed)
    with pytest.raises(AssertionError):
        test(cluster)


def test_old_agent_that_wins_holds_the_unknown_step_still(make_switching_cluster):
    cluster = make_switching_cluster(has_old_agent=True)
    cluster.crash("node2")
    begin_trial(cluster)
    step = cluster.step
    cluster.crash("node1")
    replace_agent(cluster, "node2", cluster.old_agent)
    cluster.boot("node2")
    cluster.run_for(90)
    assert cluster.active() == ["node2"]
    assert cluster.list_serving_versions() == ["one"]
    assert cluster.step == step

    cluster.boot("node1")
    cluster.assert_ends_with_one_version("one")
