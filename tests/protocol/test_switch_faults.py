"""Interrupt a deploy in place after each write of the agents and of `setup.py switch`.

`SwitchingCluster` checks the files at each start of the service, and with each status page.
"""

import pytest

from agent.config.service_stop import ServiceStop
from deploy.release.service_stop import begin_stop, end_stop
from tests.protocol.support import switches
from tests.protocol.support.previous_release import replace_agent
from tests.protocol.support.releases import LONG
from tests.support.quick_openssl import quick_openssl  # noqa: F401 - a fixture

make_switching_cluster = switches.make_switching_cluster

FAULT_SECONDS = 40
WRITES = {"": 61, "fails": 46}
"""For a good and a bad build, the number of writes before a second standby repeats the first."""


def repair_later(cluster, action, seconds=FAULT_SECONDS):
    cluster.at(cluster.now + seconds, action)


def crash(cluster, name):
    cluster.crash(name)
    repair_later(cluster, lambda: cluster.boot(name))


def reboot(cluster, name):
    cluster.crash(name)
    repair_later(cluster, lambda: cluster.boot(name), seconds=2)


def crash_all(cluster, _):
    for name in cluster.order:
        reboot(cluster, name)


def isolate(cluster, name):
    for peer in set(cluster.order) - {name}:
        cluster.cut(name, peer)
    repair_later(cluster, cluster.heal)


def drain(cluster, name):
    cluster.change(drained=[name])
    repair_later(cluster, lambda: cluster.change(drained=[]))


def stop(cluster, _):
    def start():
        assert not cluster.list_serving_versions()
        for name in cluster.order:
            cluster.lift_hold(name)
        cluster.edit(end_stop, cluster.order)

    cluster.edit(begin_stop, ServiceStop("node1", held=cluster.order))
    for name in cluster.order:
        cluster.hold(name)
    repair_later(cluster, start)


def kill_agent(cluster, name):
    cluster.kill_agent(name)


def kill_program(cluster, name):
    cluster.kill_program(name)


def publish_newer(cluster, _):
    cluster.change("three")


def publish_older(cluster, _):
    cluster.change("one")


def publish_again(cluster, _):
    cluster.publish_again("two")
    cluster.change("two")


FAULTS_WITH_MOVE = (crash, reboot, crash_all, isolate, drain, stop)
FAULTS_WITHOUT_MOVE = (kill_agent, kill_program, publish_newer, publish_older, publish_again)
FAULTS = FAULTS_WITH_MOVE + FAULTS_WITHOUT_MOVE


def list_cases():
    """Return all cases. Those that are not `long` have one of the faults at every fourth write."""
    return [
        pytest.param(
            build_fault,
            fault,
            write,
            id=f"{'bad' if build_fault else 'good'}-{fault.__name__}-{write}",
            marks=() if write % 4 == 2 and write % len(FAULTS) == number else LONG,
        )
        for build_fault, count in WRITES.items()
        for number, fault in enumerate(FAULTS)
        for write in range(count)
    ]


@pytest.mark.sample(200)
@pytest.mark.parametrize(("build_fault", "fault", "write"), list_cases())
def test_fault_after_any_write_ends_with_one_whole_version(
    build_fault, fault, write, make_switching_cluster
):
    cluster = make_switching_cluster(seed=write)
    cluster.version_faults["two"] = build_fault
    cluster.faults_by_write[write] = fault
    cluster.change("two")
    cluster.wait_for(lambda: not cluster.faults_by_write)
    cluster.run_for(FAULT_SECONDS + 1)

    has_canary = any(entry[6:7] == ("sets up",) for entry in cluster.rollout_log)
    if has_canary and build_fault and fault in FAULTS_WITH_MOVE:
        # A node that was still starting has begun the rollout, and has therefore chosen a move.
        assert sorted(cluster.finish()) == ["one", "one", "two"]
        assert cluster.list_serving_versions() == ["one"]
        return

    has_passed = cluster.application("two").version in cluster.proven_versions
    if fault in (publish_newer, publish_older):
        allowed = [cluster.published]
    elif build_fault:
        allowed = ["one"]
    elif fault in (kill_agent, publish_again) or has_passed:
        allowed = ["two"]
    else:
        allowed = ["one", "two"]
    cluster.assert_ends_with_one_version(*allowed)
    # The role moves to a standby that has the wanted version, if the active node has another one.
    is_undone = fault is kill_program and ("node1", "one") in cluster.starts
    is_outdated = has_passed and (fault is publish_older or is_undone)
    if fault in FAULTS_WITHOUT_MOVE and not is_outdated:
        assert cluster.active_history() == ["node1"], cluster.rollout_log


@pytest.mark.sample(20)
@pytest.mark.parametrize("fault", [crash, reboot])
@pytest.mark.parametrize(
    "write", [pytest.param(n, marks=() if n in (14, 29) else LONG) for n in range(45)]
)
def test_crash_after_any_write_beside_an_old_agent_ends_with_one_whole_version(
    fault, write, make_switching_cluster
):
    """A real node2 would have to return after the deploy has begun, or it would block that."""
    cluster = make_switching_cluster(seed=write, has_old_agent=True)
    replace_agent(cluster, "node2", cluster.old_agent)
    cluster.faults_by_write[write] = fault
    cluster.change("two")
    cluster.wait_for(lambda: not cluster.faults_by_write)
    cluster.run_for(FAULT_SECONDS + 1)
    cluster.assert_ends_with_one_version("one", "two")
