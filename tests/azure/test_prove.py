"""Tests of the creation, cleanup and report of `azure prove` that need no booted VM.

test_prove_rows.py covers the single checks, and tests/lab/test_prove.py boots the nodes.
"""

import json
import math
import os
import re
import signal
import time
from contextlib import nullcontext

import pytest

from deploy.azure import client
from deploy.prove import arm_checks, node_checks, run, signals
from deploy.prove.checks import CLUSTER_CHECKS, CREATION_CHECK, DELETION_CHECK, Check
from deploy.prove.report import (
    VERDICT_DIFFERENT,
    VERDICT_EXPECTED,
    VERDICT_NOT_MEASURED,
    VERDICT_SKIPPED,
    Redactor,
)
from deploy.prove.run import clean_up, run_checks_and_clean_up
from tests.azure.support.fake_azure.azure import SUBSCRIPTION
from tests.azure.support.fake_azure.model import Fault
from tests.azure.support.fake_azure.operator import wait_for_outcome
from tests.azure.support.helpers import list_mutations
from tests.azure.support.matchers import (
    NthMatch,
    is_arm_request,
    is_blob_request,
    is_delete,
    match_put,
)
from tests.azure.support.prove import (
    assert_nothing_remains,
    change_probe_interval,
    find_row,
    install_ssh,
    parse_cleanup_command,
    plan_runner,
    verdict,
)
from tests.support.messages import assert_names


@pytest.fixture(autouse=True)
def refuse_ssh(operator):
    install_ssh(operator)


@pytest.fixture
def runner(operator, monkeypatch):
    """Return a check runner in this process, for a cluster that does not exist yet."""
    for name, value in operator.environment.items():
        monkeypatch.setenv(name, value)
    operator.write_settings(tags={"owner": "Jane Doe"})
    return plan_runner(operator)


@pytest.mark.long  # The delay must exceed what a busy machine could cause.
def test_prove_command_detects_slow_first_upload_to_new_storage_account(
    runner, operator, monkeypatch
):
    monkeypatch.setattr(arm_checks, "FIRST_UPLOAD_LIMIT_SECONDS", 40)
    # A part of the delay passes while the release is built, which is slow on a busy machine.
    operator.azure.web_site_seconds = 80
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
    assert verdict(runner, find_row(arm_checks.check_first_upload)) == VERDICT_NOT_MEASURED
    assert runner.has_passed


def test_prove_command_skips_cluster_checks_if_cluster_creation_fails(runner, operator):
    secret = f"Jane Doe may not do this in {SUBSCRIPTION}."
    fault = Fault(match_put("virtualMachines"), "fails", times=9, code="AllocationFailed")
    fault.message = secret
    operator.azure.faults.append(fault)
    run_checks_and_clean_up(runner)
    creation, *skipped, deletion = runner.results
    assert creation.verdict == VERDICT_DIFFERENT
    assert_names(creation.observed, "AllocationFailed")
    assert "Jane Doe" not in runner.report_file.read_text() + runner.json_file.read_text()
    assert [row.question for row in skipped] == [check.question for check in CLUSTER_CHECKS]
    assert {row.verdict for row in skipped} == {VERDICT_SKIPPED}
    assert deletion.verdict == VERDICT_EXPECTED
    assert operator.azure.groups == {}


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
    if kind == "kill":  # The group does not exist, so skip the wait for a new group to appear.
        (key_file,) = operator.state.parent.glob("prove-*/cluster.key")
        os.utime(key_file, (0, 0))
    operator.deploy(*parse_cleanup_command(killed.output)).expect_success()
    assert operator.azure.snapshot()["groups"] == {}


def wait_for_output(process, output, text):
    while text not in output.read_text():
        assert process.is_alive(), output.read_text()
        time.sleep(0.02)


def read_verdicts(operator):
    results = json.loads((operator.folder / "page.json").read_text())["checks"]
    return [result["verdict"] for result in results]


def test_prove_command_deletes_its_azure_resources_on_ctrl_c(operator):
    operator.azure.operation_seconds = 1
    process, output = operator.start("prove", "--yes", "--page", "page.html")
    while len(list_mutations(operator.azure)) < 5:
        assert process.is_alive(), output.read_text()
        time.sleep(0.02)
    os.kill(process.pid, signal.SIGINT)
    process.join(300)
    assert process.exitcode == 1, output.read_text()
    assert_nothing_remains(operator)
    assert read_verdicts(operator) == [VERDICT_SKIPPED, VERDICT_EXPECTED]
    assert DELETION_CHECK.question in (output.parent / "page.html").read_text()


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM, signal.SIGHUP])
def test_signal_stops_checks_and_nothing_remains(operator, number):
    """The signal arrives twice, as it does from `timeout`."""
    process, output = operator.start("prove", "--yes", "--page", "page.html")
    wait_for_output(process, output, find_row(node_checks.check_cluster_serves).question)
    os.kill(process.pid, number)
    os.kill(process.pid, number)
    outcome = wait_for_outcome(process, output)
    assert outcome.code == 1, outcome.output
    assert_nothing_remains(operator)
    assert read_verdicts(operator) == [VERDICT_EXPECTED] * 5 + [VERDICT_SKIPPED, VERDICT_EXPECTED]


def test_second_signal_prints_command_that_finishes_cleanup(operator):
    """Azure hides the new group from both commands at first."""
    azure = operator.azure
    azure.new_group_seconds = math.inf
    process, output = operator.start("prove", "--yes")
    while len(list_mutations(azure)) < 2:
        assert process.is_alive(), output.read_text()
        time.sleep(0.02)
    os.kill(process.pid, signal.SIGINT)
    wait_for_output(process, output, DELETION_CHECK.question)
    time.sleep(2 * signals.REPEAT_SECONDS)
    os.kill(process.pid, signal.SIGTERM)
    outcome = wait_for_outcome(process, output)
    assert outcome.code == 1, outcome.output
    azure.groups_found_at = 0
    azure.faults.append(hide_group(is_arm_request))
    command = parse_cleanup_command(outcome.output.partition(DELETION_CHECK.question)[2])
    operator.deploy(*command).expect_success()
    assert_nothing_remains(operator)


def test_first_signal_does_not_stop_cleanup(runner, operator):
    operator.azure.faults.append(Fault(match_put("virtualNetworks"), "fails", times=9))
    operator.azure.gate = lambda request: (
        is_delete(request) and os.kill(os.getpid(), signal.SIGTERM)
    )
    run_checks_and_clean_up(runner)
    assert runner.signals.count == 1
    assert runner.results[-1].verdict == VERDICT_EXPECTED
    assert_nothing_remains(operator)


def test_signal_between_checks_stops_the_next_one(runner, operator):
    runner.signals.handle_signal()
    run_checks_and_clean_up(runner)
    assert list_mutations(operator.azure) == []
    assert not runner.has_passed


def test_interrupt_that_a_check_turns_into_an_error_still_stops_the_run(runner):
    def swallow_interrupt(_):
        try:
            runner.signals.handle_signal()
        finally:
            raise OSError

    with pytest.raises(KeyboardInterrupt):
        runner.run_check(Check("", "", swallow_interrupt))


def hide_group(matches, times=1):
    return Fault(matches, "refused", times, "ResourceGroupNotFound", status=404)


def test_cleanup_deletes_group_that_azure_denies_at_each_step(runner, operator):
    assert verdict(runner, CREATION_CHECK) == VERDICT_EXPECTED
    faults = [hide_group(is_delete)]
    for path_end in ("/resources", "/disks", "/storageAccounts", "/virtualMachines"):
        faults.append(hide_group(lambda request, end=path_end: request.path.endswith(end)))
    operator.azure.faults += faults
    assert verdict(runner, DELETION_CHECK) == VERDICT_EXPECTED
    assert {fault.times for fault in faults} == {0}
    assert_nothing_remains(operator)


def test_group_that_azure_keeps_denying_is_not_reported_as_deleted(
    runner, operator, monkeypatch, capsys
):
    monkeypatch.setattr(arm_checks, "NEW_GROUP_SECONDS", 1)
    assert verdict(runner, CREATION_CHECK) == VERDICT_EXPECTED
    operator.azure.groups_found_at = math.inf
    clean_up(runner)
    assert runner.results[-1].verdict == VERDICT_DIFFERENT
    operator.azure.groups_found_at = 0
    last = capsys.readouterr().out.splitlines()[-1]
    operator.deploy(*parse_cleanup_command(last)).expect_success()
    assert_nothing_remains(operator)


def test_up_command_waits_until_azure_finds_new_group(operator):
    operator.azure.new_group_seconds = 2
    # Azure's servers learn of the group one by one, so a 404 can also follow a success.
    faults = [
        Fault(match_put("networkSecurityGroups"), "busy"),  # `up` then lists the firewalls.
        hide_group(lambda request: request.path.endswith("/networkSecurityGroups")),
    ]
    operator.azure.faults += faults
    operator.run("up", "--yes").expect_success()
    assert {fault.times for fault in faults} == {0}
    assert operator.run("plan").code == 0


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
    monkeypatch.setattr(run, "LOGS_TIMEOUT_SECONDS", 1)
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
