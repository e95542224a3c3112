"""Tests of the checks, cleanup and report of `azure prove` that need no booted VM.

The tests with booted nodes are in tests/lab/test_prove.py.
"""

import json
import math
import os
import pickle
import re
import signal
import time
from contextlib import nullcontext
from dataclasses import replace

import pytest

from agent.util.json_codec import to_json
from deploy.azure import client
from deploy.azure.client import AzureTarget
from deploy.cli.azure import create_plain_console
from deploy.cluster.settings import load_settings
from deploy.operations.drill_report import DrillMove
from deploy.prove import arm_checks, failover_checks, node_checks, node_logs
from deploy.prove.checks import CLUSTER_CHECKS, CREATION_CHECK, DELETION_CHECK
from deploy.prove.client import NO_RESPONDER
from deploy.prove.report import VERDICT_DIFFERENT, VERDICT_EXPECTED, VERDICT_SKIPPED, Redactor
from deploy.prove.run import CheckRunner, run_checks_and_clean_up
from deploy.prove.temporary_cluster import TemporaryCluster, plan_temporary_cluster
from deploy.status.cluster_view import fetch_cluster_view
from deploy.status.fetch import load_cluster_endpoints
from tests.azure.support.fake_azure.azure import SUBSCRIPTION
from tests.azure.support.fake_azure.model import Fault
from tests.azure.support.helpers import list_mutations
from tests.azure.support.matchers import NthMatch, is_blob_request, is_delete, match_put
from tests.azure.support.prove import find_row, install_ssh, parse_cleanup_command, verdict
from tests.deploy.support.fake_nodes import NODES
from tests.deploy.support.fake_nodes import cluster as sites  # noqa: F401 - a fixture
from tests.support.http_server import Page
from tests.support.messages import assert_names, names


@pytest.fixture(autouse=True)
def refuse_ssh(operator):
    install_ssh(operator)


@pytest.fixture
def runner(operator, tmp_path, monkeypatch):
    """Return a check runner in this process, for a cluster that does not exist yet."""
    for name, value in operator.environment.items():
        monkeypatch.setenv(name, value)
    operator.write_settings(tags={"owner": "Jane Doe"})
    target = AzureTarget(SUBSCRIPTION, operator.azure.url, operator.azure.url)
    settings_from_file = load_settings(operator.folder / "cluster.toml", {})
    cluster = plan_temporary_cluster(target, settings_from_file, create_plain_console(), tmp_path)
    return CheckRunner(cluster, tmp_path / "page.html")


@pytest.mark.long  # The delay must exceed what a busy machine could cause.
def test_prove_command_detects_slow_first_upload_to_new_storage_account(
    runner, operator, monkeypatch
):
    monkeypatch.setattr(arm_checks, "FIRST_UPLOAD_LIMIT_SECONDS", 40)
    operator.azure.web_site_seconds = 41
    assert verdict(runner, CREATION_CHECK) == VERDICT_EXPECTED
    assert verdict(runner, find_row(arm_checks.check_first_upload)) == VERDICT_DIFFERENT


def test_wait_for_storage_role_does_not_count_in_timed_checks(runner, operator, monkeypatch):
    """The clock advances by 20 minutes during one of the uploads that Azure refuses."""
    azure = operator.azure
    azure.allowed_data_actions = ()
    azure.role_seconds = 1500
    monotonic = time.monotonic

    def advance_clock(request):
        if not is_blob_request(request) or azure.role_at == math.inf:
            return
        if time.monotonic is monotonic:
            monkeypatch.setattr(time, "monotonic", lambda: monotonic() + 1200)
        else:
            azure.role_at = 0

    azure.gate = advance_clock
    assert verdict(runner, CREATION_CHECK) == VERDICT_EXPECTED
    assert runner.results[-1].seconds > 1200
    assert verdict(runner, find_row(arm_checks.check_first_upload)) == VERDICT_EXPECTED


def test_prove_command_skips_cluster_checks_if_cluster_creation_fails(runner, operator):
    secret = f"Jane Doe may not do this in {SUBSCRIPTION}."
    fault = Fault(match_put("virtualMachines"), "fails", times=9, code="AllocationFailed")
    fault.message = secret
    operator.azure.faults.append(fault)
    assert verdict(runner, CREATION_CHECK) == VERDICT_DIFFERENT
    assert_names(runner.results[-1].observed, "AllocationFailed")
    assert "Jane Doe" not in runner.results[-1].observed
    assert {verdict(runner, check) for check in CLUSTER_CHECKS} == {VERDICT_SKIPPED}
    assert verdict(runner, DELETION_CHECK) == VERDICT_EXPECTED
    assert operator.azure.groups == {}


def test_prove_command_fails_vm_restart_check_if_no_node_is_active(runner):
    assert verdict(runner, CREATION_CHECK) == VERDICT_EXPECTED
    assert verdict(runner, find_row(failover_checks.check_restart_handover)) == VERDICT_DIFFERENT
    assert runner.results[-1].raw["active"] is None


def test_prove_command_detects_failed_deletion_of_resource_group(runner, operator):
    assert verdict(runner, CREATION_CHECK) == VERDICT_EXPECTED
    operator.azure.faults.append(Fault(is_delete, "fails", code="ScopeLocked", message="Locked."))
    assert verdict(runner, DELETION_CHECK) == VERDICT_DIFFERENT
    assert not runner.is_deleted


def test_prove_command_does_not_blame_nodes_for_slow_load_balancer():
    path = [("node1", ""), ("node2", "")]
    move = DrillMove("Crash of node1", "node2", "", "", 60.0, [], 9.5, path)
    metadata = {
        "cluster": "",
        "began": "",
        "ended": "",
        "signed_by": "",
        "version": "",
        "answered": {},
    }
    limits = {"clients_limit_seconds": 18.3, "nodes_limit_seconds": 13.3}
    counts = {"answers_of_two": 0, "questions": 1, "is_as_before": True, "load_balancer": ""}
    report = {"moves": [to_json(move)], "is_passed": False, **metadata, **limits, **counts}
    assert failover_checks.parse_node_only_report(report).has_passed
    description = failover_checks.describe_drill(report, set())
    assert_names(description, 60.0, 50.5)
    assert not names(description, 9.5)
    slow = report | {"nodes_limit_seconds": 9.0}
    assert not failover_checks.parse_node_only_report(slow).has_passed
    assert_names(failover_checks.describe_drill(slow, set()), description, 9.5)
    back = report | {"moves": [to_json(replace(move, active_nodes=[*path, ("node1", "")]))]}
    assert not failover_checks.parse_node_only_report(back).has_passed
    anomalies = failover_checks.describe_drill(back, set())
    assert re.findall(r"node\d", anomalies)[-3:] == ["node1", "node2", "node1"]


# ---------------------------------------------------------------- nodes simulated by web servers


@pytest.fixture
def web_nodes(
    runner,
    sites,  # noqa: F811 - the imported fixture
    monkeypatch,
):
    """Create the cluster, with local web servers standing in for its nodes."""
    monkeypatch.setattr(
        TemporaryCluster, "endpoints", property(lambda _: load_cluster_endpoints(sites.state))
    )
    monkeypatch.setattr(node_checks, "PAGE_READY_TIMEOUT_SECONDS", 0)
    assert verdict(runner, CREATION_CHECK) == VERDICT_EXPECTED
    reset_nodes(sites)
    return sites


@pytest.fixture
def has_verdict(runner, monkeypatch):
    """Return a function that runs a check and compares its verdict with the expected one.

    Timeouts are shortened when the check is expected to fail.
    """

    def run_and_compare(check, expected):
        with monkeypatch.context() as shorter:
            if expected == VERDICT_DIFFERENT:
                shorter.setattr(node_checks, "SERVING_LIMIT_SECONDS", 3)
                shorter.setattr(failover_checks, "HANDOVER_LIMIT_SECONDS", 2)
            return verdict(runner, check) == expected

    return run_and_compare


def reset_nodes(web):
    for name in NODES:
        serve_node_pages(web, name)
    web.serve("node1")


def serve_node_pages(web, name, *, active="node1", **changed):
    """Serve the status page and the probe results that a node on Azure would have."""
    number = NODES.index(name)
    fields = {"private_ip": f"10.0.0.{4 + number}", "zone": str(number + 1), "term": 1}
    fields["peers"] = {peer: {"sees": True} for peer in NODES if peer != name}
    web.set_status(name, "active" if name == active else "passive", **fields | changed)
    serve_probe_results(web, name)


def serve_probe_results(web, name, **changed):
    """Serve the measurements that a node takes of itself."""
    fields = {"events_seconds": 290, "late_seconds": dict.fromkeys("1234", 0.31)}
    fields |= {"disk": "/dev/sdc", "reserved": 1}
    fields |= {"late_writes": {"EBADE": 9}} if name != "node1" else {}
    web.nodes[name].pages["/prove.json"] = Page(json.dumps(fields | changed))


def change_probe_interval(azure):
    probes = azure.get_resource("loadBalancers", "loadBalancer")["properties"]["probes"]
    probes[0]["properties"]["intervalInSeconds"] = 15


def alter_status(name, **changed):
    """Return a fault that changes a node's status page."""
    return lambda _, web, __: serve_node_pages(web, name, **changed)


def alter_probe_results(name, **changed):
    """Return a fault that changes a node's own measurements."""
    return lambda _, web, __: serve_probe_results(web, name, **changed)


FAULTS = [
    # The check's function, and a fault that the check must detect.
    (
        arm_checks.check_release_fetch,
        lambda azure, *_: azure.web_files.pop("bootstrap/release.json"),
    ),
    (
        arm_checks.check_zone_placement,
        lambda azure, *_: azure.get_resource("virtualMachines", "node2").update(zones=["1"]),
    ),
    (arm_checks.check_up_is_idempotent, lambda azure, *_: change_probe_interval(azure)),
    (node_checks.check_cluster_serves, alter_status("node1", active="")),
    (node_checks.check_instance_metadata, alter_status("node1", zone="3")),
    (node_checks.check_peer_connectivity, alter_status("node3", peers={"node2": {"sees": False}})),
    (
        failover_checks.check_balancer_routing,
        lambda _, web, __: web.serve("node2"),
    ),  # node2 is passive.
    (
        failover_checks.check_persistent_connection,
        lambda _, __, cluster: cluster.persistent_responders.append(NO_RESPONDER),
    ),
    (node_checks.check_scheduled_events, alter_probe_results("node2", events_seconds=900)),
    (node_checks.check_scheduled_events, alter_probe_results("node2", events_seconds=None)),
    (
        node_checks.check_run_delays,
        alter_probe_results("node2", late_seconds=dict.fromkeys("1234", 0.9)),
    ),
    (
        node_checks.check_disk_fencing,
        alter_probe_results("node2", late_writes={"EBADE": 9, "taken": 1}),
    ),
    (
        node_checks.check_disk_fencing,
        lambda _, web, __: [serve_probe_results(web, name, reserved=7) for name in NODES],
    ),
    (
        node_checks.check_disk_fencing,
        alter_probe_results("node3", reserved=None, disk="Azure has not attached it"),
    ),
]


def test_prove_command_detects_each_injected_fault(runner, operator, web_nodes, has_verdict):
    azure = operator.azure
    cluster = runner.cluster
    cluster.persistent_responders = ["node1"] * 3
    for function, inject_fault in FAULTS:
        saved = pickle.dumps((azure.resources, azure.accounts))
        cluster.created_at = time.monotonic()
        assert has_verdict(find_row(function), VERDICT_EXPECTED), runner.results[-1]
        inject_fault(azure, web_nodes, cluster)
        assert has_verdict(find_row(function), VERDICT_DIFFERENT), runner.results[-1]
        assert runner.results[-1].raw, "the check crashed instead of observing anything"
        azure.resources, azure.accounts = pickle.loads(saved)  # noqa: S301 - pickled above
        reset_nodes(web_nodes)


def test_prove_command_detects_value_missing_on_successor(runner, web_nodes):
    check = find_row(node_checks.check_flushed_value)
    for flushed, successor, found, expected in (
        ("new", "node2", ["old", "new"], VERDICT_EXPECTED),
        ("new", "node2", ["old"], VERDICT_DIFFERENT),
        ("new", "node3", ["new"], VERDICT_DIFFERENT),
        ("new", "", ["new"], VERDICT_DIFFERENT),
        ("", "node2", [], VERDICT_DIFFERENT),
    ):
        runner.cluster.flushed_value = flushed
        runner.cluster.crash_successor = successor
        web_nodes.nodes["node2"].pages["/prove-values.json"] = Page(json.dumps({"found": found}))
        assert verdict(runner, check) == expected


MACHINE = re.compile("/(virtualMachines|networkInterfaces)/")


def fail_over_to_node2(web):
    for name in NODES:
        serve_node_pages(web, name, active="node2")
    web.serve("node2")


def test_checks_begin_only_after_the_first_failback(runner, web_nodes, monkeypatch):
    """Azure boots the VMs in any order. A move during a later check would be blamed on Azure."""

    def poll_during_failback(endpoints, _seconds):
        fail_over_to_node2(web_nodes)
        yield fetch_cluster_view(endpoints)
        reset_nodes(web_nodes)
        for seconds in (1, 20, 40):
            serve_node_pages(web_nodes, "node1", serving_seconds=seconds)
            yield fetch_cluster_view(endpoints)

    monkeypatch.setattr(node_checks, "poll_cluster_views", poll_during_failback)
    assert verdict(runner, find_row(node_checks.check_cluster_serves)) == VERDICT_EXPECTED
    view = fetch_cluster_view(runner.cluster.endpoints)
    assert (view.active, view.nodes[0].serving_seconds) == ("node1", 20)


def test_prove_command_detects_wrong_cluster_behavior_after_vm_change(
    runner, azures_address, web_nodes, has_verdict, monkeypatch
):
    """Each request first has its normal effect on the nodes, and then a wrong one."""
    for function, method, *effects in (
        (failover_checks.check_tag_change, "PUT", lambda _: None, fail_over_to_node2),
        (failover_checks.check_restart_handover, "POST", fail_over_to_node2, lambda _: None),
        (
            failover_checks.check_vm_replacement,
            "DELETE",
            lambda _: None,
            lambda web: web.nodes["node3"].pages.clear(),
        ),
    ):
        settings = runner.cluster.settings
        for effect, expected in zip(effects, (VERDICT_EXPECTED, VERDICT_DIFFERENT), strict=True):
            reset_nodes(web_nodes)
            runner.cluster.settings = settings
            monkeypatch.setattr(failover_checks, "EXTRA_TAG", f"proved={len(runner.results)}")
            azures_address.azure.gate = lambda request, method=method, effect=effect: (
                effect(web_nodes)
                if request.method == method and MACHINE.search(request.path)
                else None
            )
            assert has_verdict(find_row(function), expected), runner.results[-1]
            assert runner.results[-1].raw, "the check crashed instead of observing anything"


# ---------------------------------------------------------------- cleanup


@pytest.mark.parametrize(
    ("number", "kind"),
    [(1, "kill"), (1, "kill after"), *((number, "kill after") for number in (9, 17, 25))],
)
def test_resources_of_killed_prove_command_can_be_deleted_as_instructed(operator, number, kind):
    operator.azure.operation_seconds = 0.1
    operator.azure.faults.append(Fault(NthMatch(number), kind))
    killed = operator.run("prove", "--yes")
    # The fork server reports 255 if it cannot tell how the process ended.
    assert killed.code in (-signal.SIGKILL, 255), killed.output
    operator.deploy(*parse_cleanup_command(killed.output)).expect_success()
    assert operator.azure.snapshot()["groups"] == {}


def test_prove_command_deletes_its_azure_resources_on_ctrl_c(operator):
    operator.azure.operation_seconds = 1
    process, output = operator.start("prove", "--yes", "--page", "page.html")
    while len(list_mutations(operator.azure)) < 5:
        assert process.is_alive(), output.read_text()
        time.sleep(0.02)
    os.kill(process.pid, signal.SIGINT)
    process.join(300)
    assert process.exitcode == 1, output.read_text()
    assert operator.azure.snapshot()["groups"] == {}
    results = json.loads((output.parent / "page.json").read_text())["checks"]
    assert [result["verdict"] for result in results] == [VERDICT_SKIPPED, VERDICT_EXPECTED]
    assert DELETION_CHECK.question in (output.parent / "page.html").read_text()


def test_prove_command_prints_cleanup_instructions_after_network_loss(
    runner, operator, monkeypatch, capsys
):
    monkeypatch.setattr(client, "MAX_RETRIES", 0)
    azure = operator.azure
    is_first = match_put("virtualMachines")
    # Sign-in requests are exempt, because they would be retried for half a minute.
    lost = Fault(lambda request: "/subscriptions/" in request.path, "cut", times=10**9)
    azure.gate = lambda request: azure.faults.append(lost) if is_first(request) else None
    run_checks_and_clean_up(runner)
    azure.faults = []
    azure.gate = lambda _: None
    assert azure.snapshot()["groups"]
    last = capsys.readouterr().out.splitlines()[-1]
    assert operator.deploy(*parse_cleanup_command(last)).code == 0
    assert azure.snapshot()["groups"] == {}


def test_prove_command_prints_cleanup_instructions_if_deletion_fails(operator):
    operator.azure.faults += [
        Fault(match_put("virtualMachines"), "fails", times=9),
        Fault(is_delete, "fails", code="ScopeLocked", message="Locked."),
    ]
    outcome = operator.run("prove", "--yes")
    assert outcome.code == 1
    # The command is also printed at the start, before anything has failed.
    last = outcome.output.partition("ScopeLocked")[2]
    assert operator.deploy(*parse_cleanup_command(last)).code == 0
    assert operator.azure.snapshot()["groups"] == {}


@pytest.mark.parametrize("obstacle", ["ssh hangs", "logs_file", "report_file"])
def test_failure_to_save_evidence_does_not_prevent_cleanup(runner, operator, monkeypatch, obstacle):
    operator.azure.faults.append(Fault(match_put("virtualMachines/node3"), "fails", times=9))
    monkeypatch.setattr(node_logs, "LOGS_TIMEOUT_SECONDS", 1)
    if obstacle == "ssh hangs":
        install_ssh(operator, "exec sleep infinity")
    else:
        getattr(runner, obstacle).mkdir()
    with pytest.raises(IsADirectoryError) if obstacle == "report_file" else nullcontext():
        run_checks_and_clean_up(runner)
    assert operator.azure.snapshot()["groups"] == {}


def test_prove_command_creates_nothing_if_user_declines_confirmation(operator):
    outcome = operator.run("prove", typed="n\n")
    assert outcome.code == 130, outcome.output
    assert "powerOff/action" in outcome.output
    assert parse_cleanup_command(outcome.output)
    assert list_mutations(operator.azure) == []
    assert not [*operator.folder.glob("prove-*")]


# ---------------------------------------------------------------- redaction


def test_report_of_prove_command_contains_no_identifying_data(runner, operator):
    for function in (
        arm_checks.check_first_upload,
        arm_checks.check_release_fetch,
        arm_checks.check_zone_placement,
        arm_checks.check_up_is_idempotent,
    ):
        verdict(runner, CREATION_CHECK if not runner.results else find_row(function))
    change_probe_interval(operator.azure)
    verdict(runner, find_row(arm_checks.check_up_is_idempotent))
    text = runner.report_file.read_text() + runner.json_file.read_text()
    endpoints = runner.cluster.state.read_azure_endpoints()
    secrets = {SUBSCRIPTION, "Jane Doe", runner.cluster.settings.name, endpoints["storage_account"]}
    secrets |= {operator.azure.url, str(operator.folder)}
    assert [secret for secret in secrets if secret.lower() in text.lower()] == []
    assert re.findall(r"\d+\.\d+\.\d+\.\d+", text) == []


def test_redactor_replaces_addresses_paths_keys_and_ids():
    redactor = Redactor(["jane"])
    one = "203.0.113.7"
    other = "198.51.100.4"
    data = {
        "at": f"{one} and {other}, {one} again",
        f"http://{one}/x": "C:\\Users\\jane\\key, /home/jane/.ssh/id",
        "key": "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIN7r0v4m3xkPz0Jm2m8cQwq6k1Yd jane@home",
        "id": f"/subscriptions/{SUBSCRIPTION}/resourceGroups/x, {SUBSCRIPTION}",
        "tags": {"owner": "me"},
        "seconds": 5,
    }
    assert redactor.redact_json(data) == {
        "at": "ADDRESS-1 and ADDRESS-2, ADDRESS-1 again",
        "SITE-1": "FILE-1, FILE-2",
        "key": "KEY-1 PERSON-1",
        "id": "ID-1, ID-2",
        "seconds": 5,
    }
