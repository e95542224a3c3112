"""Each row of `azure prove` passes on a healthy cluster, and only if it has seen its claim.

The tests share one temporary cluster, whose nodes are simulated.
"""

import copy
import os
import shutil
import signal
import time
from contextlib import contextmanager
from dataclasses import replace
from itertools import count
from types import SimpleNamespace
from unittest.mock import patch

import pytest

from agent.util.reason import Reason
from deploy.azure.reconcile import ROLE_WAIT
from deploy.operations.change import apply_release
from deploy.operations.drill import availability_sampler
from deploy.operations.drill import failover as drill
from deploy.operations.lab.up_and_down import handle_termination_signals
from deploy.prove import arm_checks, failover_checks, node_checks
from deploy.prove.checks import CLUSTER_CHECKS, CREATION_CHECK, DELETION_CHECK
from deploy.prove.observers import NO_RESPONDER
from deploy.prove.report import (
    VERDICT_DIFFERENT,
    VERDICT_EXPECTED,
    VERDICT_NOT_MEASURED,
    VERDICT_SKIPPED,
)
from deploy.prove.run import CheckRunner, run_checks_and_clean_up
from deploy.release.site_releases import CURRENT_RELEASE_PATH
from tests.azure.support.fake_azure.model import Fault
from tests.azure.support.fake_azure.operator import Operator
from tests.azure.support.fake_azure.server import open_fake_azure
from tests.azure.support.matchers import is_delete, match_put
from tests.azure.support.prove import change_probe_interval, install_ssh, plan_runner, verdict
from tests.azure.support.simulated_nodes import open_node_servers
from tests.deploy.support.fake_nodes import NODES
from tests.support.messages import names

pytestmark = pytest.mark.rotating

ALL_CHECKS = {check.run: check for check in (CREATION_CHECK, *CLUSTER_CHECKS, DELETION_CHECK)}


@pytest.fixture(scope="module")
def created(certificate, tmp_path_factory):
    """Yield a new temporary cluster, with copies of its state on Azure and on this computer."""
    with open_fake_azure(*certificate) as azure, open_node_servers() as simulate_nodes:
        operator = Operator(azure, tmp_path_factory.mktemp("operator"), certificate[0])
        install_ssh(operator)
        operator.write_settings(pause_seconds=0)  # A loss of power then takes less time.
        with patch.dict(os.environ, operator.environment):
            runner = plan_runner(operator)
            assert verdict(runner, CREATION_CHECK) == VERDICT_EXPECTED, runner.results[-1]
            kept = ("groups", "resources", "accounts", "deleted_accounts", "faults", "unplaced")
            yield SimpleNamespace(
                azure=azure,
                simulate_nodes=simulate_nodes,
                cluster=runner.cluster,
                on_azure=copy.deepcopy({name: getattr(azure, name) for name in kept}),
                local=shutil.copytree(runner.cluster.state.path, operator.folder / "saved"),
            )


@pytest.fixture
def world(created, tmp_path, monkeypatch):
    """Return the cluster as it was after its creation, with its Azure, its nodes and a runner."""
    azure = created.azure
    azure.settle()
    vars(azure).update(copy.deepcopy(created.on_azure), allowed_data_actions=("*",))
    cluster = replace(created.cluster, step_seconds=dict(created.cluster.step_seconds))
    cluster.created_at = time.monotonic()  # Earlier tests must not count as a slow first boot.
    shutil.rmtree(cluster.state.path, ignore_errors=True)
    shutil.copytree(created.local, cluster.state.path)
    monkeypatch.setattr(drill, "SETTLE_SECONDS", 1)
    monkeypatch.setattr(availability_sampler, "SAMPLE_INTERVAL_SECONDS", 0.2)
    return SimpleNamespace(
        azure=azure,
        nodes=created.simulate_nodes(azure),
        cluster=cluster,
        runner=CheckRunner(cluster, tmp_path / "page.html"),
        monkeypatch=monkeypatch,
    )


def test_all_rows_pass_on_healthy_azure(world):
    run_checks_and_clean_up(world.runner)
    assert [result.verdict for result in world.runner.results] == [VERDICT_EXPECTED] * 21
    assert world.azure.snapshot()["groups"] == {}


@pytest.mark.parametrize(
    ("role_seconds", "expected"), [(30, VERDICT_EXPECTED), (300, VERDICT_NOT_MEASURED)]
)
def test_wait_for_storage_role_is_no_failure(world, role_seconds, expected):
    world.cluster.step_seconds |= {ROLE_WAIT: role_seconds, "release": role_seconds + 2}
    assert verdict(world.runner, ALL_CHECKS[arm_checks.check_first_upload]) == expected
    assert not names(world.runner.results[-1].observed, 2)
    assert world.runner.has_passed


# ---------------------------------------------------------------- false claims


def set_nodes(**attributes):
    return lambda world: vars(world.nodes).update(attributes)


def set_cluster(**attributes):
    return lambda world: vars(world.cluster).update(attributes)


def alter(page, *nodes, **fields):
    """Return a fault that changes fields in the "status", "measurements" or "values" of nodes."""
    return lambda world: [getattr(world.nodes, page)[name].update(fields) for name in nodes]


def combine(*faults):
    return lambda world: [fault(world) for fault in faults]


def after_request(method, path_end, fault):
    """Return a fault that begins when Azure gets a request."""

    def arm(world):
        def inject(request):
            if getattr(request, "method", "") == method and request.path.endswith(path_end):
                fault(world)

        world.nodes.on_request = inject

    return arm


def fail_requests(matches, kind, code):
    return lambda world: world.azure.faults.append(Fault(matches, kind, times=99, code=code))


def set_upload_seconds(total, role):
    return lambda world: world.cluster.step_seconds.update({"release": total, ROLE_WAIT: role})


def set_limit(module, name, seconds):
    return lambda world: world.monkeypatch.setattr(module, name, seconds)


def remove_vm(world):
    world.azure.remove_vm("node2")


def replace_release(world):
    world.azure.web_files[CURRENT_RELEASE_PATH] = b"<title>Sign in to the proxy</title>"


def deny_blob_access(world):
    world.azure.allowed_data_actions = ()


def add_extra_tag(world):
    for name in NODES:
        world.azure.get_resource("networkInterfaces", f"{name}-nic")["tags"]["proved"] = "yes"


def power_off(name):
    return lambda world: world.nodes.powered_off.add(name)


def stop_node1_for_three_polls(world):
    polls = count()
    world.nodes.powered_off.add("node1")

    def power_on_later(request):
        if request.path == "/probe.html" and next(polls) == 3 * len(NODES):
            world.nodes.powered_off.clear()

    world.nodes.on_request = power_on_later


def lose_successor_until_power_returns(world):
    def route(request):
        if request.path.endswith(("/powerOff", "/start")):
            world.nodes.forced_backend = "" if world.nodes.powered_off else None

    world.nodes.on_request = route
    world.monkeypatch.setattr(drill, "FAILOVER_TIMEOUT_SECONDS", 5)


NO_ACTIVE_NODE = set_nodes(forced_active="")
OLD_RELEASE = {"held": 1, "effective": 1, "waits_for": []}
LOST_POWER = set_cluster(flushed_value="new", crash_successor="node2")

FALSE_CLAIMS = {
    arm_checks.check_cluster_creation: {
        "no capacity": combine(
            remove_vm, fail_requests(match_put("virtualMachines"), "fails", "AllocationFailed")
        ),
        "slow": set_limit(arm_checks, "CREATION_LIMIT_SECONDS", 0),
    },
    arm_checks.check_first_upload: {
        "slow": set_upload_seconds(200, role=0),
        "slow after the role has applied": set_upload_seconds(500, role=300),
    },
    arm_checks.check_release_fetch: {
        "missing": lambda world: world.azure.web_files.pop(CURRENT_RELEASE_PATH),
        "another file": replace_release,
    },
    arm_checks.check_zone_placement: {
        "shared zone": lambda world: world.azure.get_resource("virtualMachines", "node2").update(
            zones=["1"]
        ),
    },
    arm_checks.check_up_is_idempotent: {
        "other setting": lambda world: change_probe_interval(world.azure),
        "missing VM": remove_vm,
        "unreadable release": deny_blob_access,
    },
    node_checks.check_cluster_serves: {
        "no active node": NO_ACTIVE_NODE,
        "no failback": set_nodes(forced_active="node2"),
        "unfit node": alter("status", "node3", unfit=Reason("not_set_up", "no disk")),
        "stopped agent": alter("status", "node3", age_seconds=600),
    },
    node_checks.check_instance_metadata: {"other zone": alter("status", "node1", zone="3")},
    node_checks.check_peer_connectivity: {
        "blocked": alter(
            "status", "node3", peers={"node1": {"sees": True}, "node2": {"sees": False}}
        ),
        "no peers": alter("status", *NODES, peers={}),
    },
    failover_checks.check_balancer_routing: {
        "passive node": set_nodes(forced_backend="node2"),
        "no node": set_nodes(forced_backend=""),
    },
    failover_checks.check_switchover: {
        "role stays": combine(
            set_nodes(forced_active="node1"),
            set_limit(apply_release, "APPLY_TIMEOUT_PERIODS", 0),
            set_limit(apply_release, "APPLY_SLACK_SECONDS", 2),
        ),
    },
    failover_checks.check_persistent_connection: {
        "cut": set_cluster(
            switchover_origin="node1", persistent_responders=["node1", NO_RESPONDER]
        ),
        "moved": set_cluster(switchover_origin="node1", persistent_responders=["node1", "node2"]),
    },
    failover_checks.check_order_change: {
        "old release": combine(
            alter("status", "node3", release=OLD_RELEASE),
            set_limit(apply_release, "APPLY_TIMEOUT_PERIODS", 0),
            set_limit(apply_release, "APPLY_SLACK_SECONDS", 2),
        ),
        "node off": power_off("node3"),
    },
    failover_checks.check_crash_failover: {
        "clients do not reach the successor": lose_successor_until_power_returns,
    },
    node_checks.check_flushed_value: {
        "lost": combine(LOST_POWER, alter("values", "node2", found=["old"])),
        "successor silent": combine(LOST_POWER, power_off("node2")),
    },
    failover_checks.check_tag_change: {
        "failover": after_request("PUT", "/node1-nic", set_nodes(forced_active="node2")),
        "passive VM stops": after_request("PUT", "/node3-nic", power_off("node3")),
        "passive VM restarts": after_request(
            "PUT", "/node3-nic", alter("measurements", "node3", boot="new")
        ),
    },
    failover_checks.check_restart_handover: {
        "no handover": set_nodes(forced_active="node1"),
        "no announcement": set_nodes(announces_restart=False),
        "stops first": after_request("POST", "/restart", stop_node1_for_three_polls),
    },
    node_checks.check_scheduled_events: {
        "late": alter("measurements", "node2", events_seconds=900),
        "never": alter("measurements", "node2", events_seconds=None),
    },
    node_checks.check_run_delays: {
        "late": alter("measurements", "node2", late_seconds=dict.fromkeys("1234", 0.9)),
    },
    failover_checks.check_vm_replacement: {
        "never responds": after_request("DELETE", "/node3", power_off("node3")),
    },
    node_checks.check_disk_fencing: {
        "write accepted": alter("measurements", "node2", late_writes={"EBADE": 9, "taken": 1}),
        "old reservation": alter("measurements", *NODES, reserved=7),
        "no disk": alter("measurements", "node3", reserved=None, disk="Azure has not attached it"),
    },
    arm_checks.check_cluster_deletion: {"locked": fail_requests(is_delete, "fails", "ScopeLocked")},
}
"""For each row, the situations in which its claim is false."""

MISSING_PRECONDITIONS = {
    node_checks.check_peer_connectivity: {
        "stopped agent": alter("status", "node3", age_seconds=600)
    },
    failover_checks.check_balancer_routing: {
        "no active node": NO_ACTIVE_NODE,
        "passive node off": power_off("node2"),
    },
    failover_checks.check_switchover: {"not served": set_nodes(forced_backend="")},
    failover_checks.check_persistent_connection: {
        "no switchover": set_cluster(persistent_responders=["node1"] * 3),
    },
    failover_checks.check_crash_failover: {
        "no active node": NO_ACTIVE_NODE,
        "graceful shutdown": set_nodes(takeover_seconds=0),
    },
    node_checks.check_flushed_value: {
        "no successor": set_cluster(flushed_value="new"),
        "no value": set_cluster(crash_successor="node2"),
    },
    failover_checks.check_tag_change: {"tag exists": add_extra_tag},
    failover_checks.check_restart_handover: {
        "no active node": NO_ACTIVE_NODE,
        "no restart": set_nodes(boots_vms=False),
    },
    node_checks.check_run_delays: {"no start": alter("measurements", "node2", late_seconds={})},
    failover_checks.check_vm_replacement: {"VM keeps running": set_nodes(boots_vms=False)},
    node_checks.check_disk_fencing: {
        "no active node": NO_ACTIVE_NODE,
        "no write": alter("measurements", "node3", late_writes={}),
    },
    arm_checks.check_cluster_deletion: {"no group": set_cluster(may_exist=False)},
}
"""The situations in which a row cannot see whether its claim holds."""


def list_cases(table, expected):
    return [
        pytest.param(function, fault, expected, id=f"{function.__name__}: {name}")
        for function, faults in table.items()
        for name, fault in faults.items()
    ]


@pytest.mark.quick
def test_each_row_has_a_test_in_which_its_claim_is_false():
    untested = [check.question for check in ALL_CHECKS.values() if not FALSE_CLAIMS.get(check.run)]
    assert untested == []


@pytest.mark.parametrize(
    ("function", "fault", "expected"),
    list_cases(FALSE_CLAIMS, VERDICT_DIFFERENT)
    + list_cases(MISSING_PRECONDITIONS, VERDICT_SKIPPED),
)
def test_row_does_not_pass_without_seeing_its_claim(world, monkeypatch, function, fault, expected):
    monkeypatch.setattr(node_checks, "PAGE_READY_TIMEOUT_SECONDS", 0)
    monkeypatch.setattr(node_checks, "RECOVERY_TIMEOUT_SECONDS", 1)
    monkeypatch.setattr(failover_checks, "HANDOVER_LIMIT_SECONDS", 5)
    for module in (node_checks, failover_checks):
        monkeypatch.setattr(module, "poll_cluster_views", limit_polls(module.poll_cluster_views))
    fault(world)
    assert verdict(world.runner, ALL_CHECKS[function]) == expected, world.runner.results[-1]
    assert "the check failed with" not in world.runner.results[-1].observed
    assert not world.runner.has_passed


def limit_polls(poll):
    """Shorten the long waits, without lowering the time limits by which the rows are judged."""
    return lambda endpoints, seconds: poll(endpoints, seconds if seconds < 60 else 2)


def test_cluster_that_never_responds_is_waited_for_only_once(world, monkeypatch):
    waits = []

    def poll_once(endpoints, seconds):
        waits.append(seconds)
        yield failover_checks.fetch_cluster_view(endpoints)

    monkeypatch.setattr(node_checks, "poll_cluster_views", poll_once)
    monkeypatch.setattr(node_checks, "PAGE_READY_TIMEOUT_SECONDS", 0)
    world.nodes.powered_off.update(NODES)
    run_checks_and_clean_up(world.runner)
    assert sum(waits) <= 600
    verdicts = [result.verdict for result in world.runner.results]
    assert verdicts[5:] == [VERDICT_DIFFERENT, *[VERDICT_SKIPPED] * 14, VERDICT_EXPECTED]
    assert all(name in world.runner.logs_file.read_text() for name in NODES)
    assert world.azure.snapshot()["groups"] == {}


def test_checks_continue_if_one_node_has_responded_once(world, monkeypatch):
    def poll_until_last_node_fails(endpoints, _seconds):
        for silent_nodes in (["node1", "node2"], NODES):
            world.nodes.powered_off.update(silent_nodes)
            yield failover_checks.fetch_cluster_view(endpoints)

    monkeypatch.setattr(node_checks, "poll_cluster_views", poll_until_last_node_fails)
    assert verdict(world.runner, ALL_CHECKS[node_checks.check_cluster_serves]) == VERDICT_DIFFERENT
    world.nodes.powered_off.clear()
    assert verdict(world.runner, ALL_CHECKS[node_checks.check_run_delays]) == VERDICT_EXPECTED


def test_failed_switchover_skips_row_about_open_connection(world):
    deny_blob_access(world)
    switchover = ALL_CHECKS[failover_checks.check_switchover]
    connection = ALL_CHECKS[failover_checks.check_persistent_connection]
    assert verdict(world.runner, switchover) == VERDICT_DIFFERENT
    assert verdict(world.runner, connection) == VERDICT_SKIPPED


def test_repeated_order_is_not_taken_for_a_new_one(world):
    check = ALL_CHECKS[failover_checks.check_order_change]
    assert [verdict(world.runner, check) for _ in range(2)] == [VERDICT_EXPECTED, VERDICT_SKIPPED]


def test_checks_begin_only_after_the_first_failback(world):
    """Azure boots the VMs in any order. A move during a later check would be blamed on Azure."""
    nodes = world.nodes
    steps = [("node2", 0), ("node1", 1), ("node1", 20), ("node1", 40)]

    def poll_during_failback(endpoints, _seconds):
        for active, seconds in steps:
            nodes.forced_active = active
            nodes.status["node1"]["serving_seconds"] = seconds
            yield failover_checks.fetch_cluster_view(endpoints)

    world.monkeypatch.setattr(node_checks, "poll_cluster_views", poll_during_failback)
    assert verdict(world.runner, ALL_CHECKS[node_checks.check_cluster_serves]) == VERDICT_EXPECTED
    assert nodes.status["node1"]["serving_seconds"] == 20


# ---------------------------------------------------------------- signals


@contextmanager
def expect_interrupt(world, is_due):
    """Send this process SIGTERM at the first request for which `is_due` holds."""
    signals = [signal.SIGTERM]

    def terminate(request):
        if signals and is_due(request):
            os.kill(os.getpid(), signals.pop())

    with handle_termination_signals(world.runner.signals.handle_signal):
        world.nodes.on_request = terminate
        try:
            with pytest.raises(KeyboardInterrupt):
                yield
        finally:
            signals.clear()
    assert world.runner.results[-1].verdict == VERDICT_SKIPPED


@pytest.mark.parametrize("check", CLUSTER_CHECKS, ids=lambda check: check.run.__name__)
def test_signal_stops_each_row(world, check):
    LOST_POWER(world)
    with expect_interrupt(world, lambda _: True):
        if check.run in (
            arm_checks.check_first_upload,
            failover_checks.check_persistent_connection,
        ):
            signal.raise_signal(signal.SIGTERM)  # These rows send no request.
        world.runner.run_check(check)


DRILL_PHASES = {
    "switchover": (failover_checks.check_switchover, "node2"),
    "failback": (failover_checks.check_switchover, "node1"),
    "power loss": (failover_checks.check_crash_failover, "node2"),
    "power returns": (failover_checks.check_crash_failover, "node1"),
}
"""A row, and the node that has just taken over when the signal arrives."""


@pytest.mark.parametrize("phase", DRILL_PHASES)
def test_signal_ends_drill_without_restoring_the_cluster(world, phase):
    function, last_active = DRILL_PHASES[phase]
    actives = set()

    def is_due(request):
        active = world.nodes.find_active_node()
        actives.add(active)
        return request.path == "/probe.html" and "node2" in actives and active == last_active

    with expect_interrupt(world, is_due):
        world.runner.run_check(ALL_CHECKS[function])
    assert world.nodes.find_active_node() == last_active
    assert world.runner.results[-1].raw is None
