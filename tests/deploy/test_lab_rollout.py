"""Test what `lab up` prints while an application version is rolled out, and when it gives up."""

from dataclasses import replace
from itertools import repeat
from types import SimpleNamespace

import pytest

from agent.features.hidden_files import describe_hidden_files
from agent.features.port_warnings import find_loopback_ports
from agent.reporting.node_status import ReleaseStatus
from agent.service.listeners import parse_listeners
from tests.deploy.support import lab_rollouts
from tests.deploy.support.lab_rollouts import make_failed_view, make_view
from tests.support.messages import assert_names

lab_up = lab_rollouts.lab_up


def test_rollout_progress_is_printed_once_per_change(lab_up):
    views = [make_view(rollout_message=f"tries v2, {seconds} s left") for seconds in (9, 8)]
    lines = lab_up([*views, make_view(application="v2")], "v2").output.splitlines()
    first, second = (line for line in lines if "node2: " in line)
    assert first.endswith("  node2: tries v2, 9 s left")
    assert_names(second, "v2")


def test_hidden_changes_of_the_new_version_are_named_even_if_the_role_moves_at_the_end(lab_up):
    old, new = (describe_hidden_files([path]) for path in ("/data/old", "/data/new"))
    views = [
        make_view(application="v1", warnings=(old,)),
        make_view("unserved", application="v2", warnings=(new,)),
        make_view(application="v2"),
    ]
    result = lab_up(views, "v2")
    (line,) = (line for line in result.output.splitlines() if "/data/" in line)
    assert str(new) in line
    assert result.has_succeeded


def test_success_is_reported_only_after_the_new_active_node_has_checked_its_ports(lab_up):
    views = [make_view(application="v1", serving_seconds=seconds) for seconds in (0, 2, 4, 6)]
    assert lab_up(views)[:2] == (True, 2)


def test_review_of_directories_that_never_ends_is_no_failure(lab_up):
    confinement = SimpleNamespace(is_pending=True, version_hash="v1", notes=["/opt/a is closed"])
    result = lab_up(repeat(make_view(application="v1", confinement=confinement), 100))
    assert result[:2] == (True, 30)
    assert result.output.count("/opt/a is closed") == 1


def test_port_on_loopback_is_named_once_even_if_the_node_then_loses_its_role(lab_up):
    listeners = parse_listeners('tcp LISTEN 0 9 127.0.0.1:1883 *:* users:(("a",pid=7,fd=5))', {"7"})
    (warning,) = find_loopback_ports(listeners, ("1883/tcp",))
    starting = make_view("nobody", warnings=(warning,))
    lines = lab_up([starting, starting, make_view("nobody")]).output.splitlines()
    (line,) = (line for line in lines if "1883" in line)
    assert_names(line, warning.message, warning.remedy)


def test_rollout_failure_is_reported_with_troubleshooting_hint(lab_up):
    result = lab_up(repeat(make_failed_view("v2"), 100), "v2")
    assert not result.has_succeeded
    assert_names(result.output.splitlines()[-1], "shop.service failed", "logs node2")


def test_failed_rollout_ends_only_when_the_old_version_serves_again(lab_up):
    failed = make_failed_view("v2")
    views = [*repeat(failed._replace(verdict="nobody"), 40), failed, failed]
    assert lab_up(views, "v2")[:2] == (False, 40)


def test_earlier_failed_version_does_not_abort_wait_for_current_rollout(lab_up):
    views = [*repeat(make_failed_view("v2"), 100), make_view(application="v3")]
    assert lab_up(views, "v3").has_succeeded


def test_slow_start_of_service_is_no_failure(lab_up):
    starting = make_view("nobody", application="v1", codes={"reason": {"code": "starting"}})
    assert lab_up([*repeat(starting, 100), make_view(application="v1")]).has_succeeded


def test_release_that_arrives_late_is_no_failure(lab_up):
    lagging = make_view(application="v1", release=ReleaseStatus(1, 1, [], "build", True))
    assert lab_up([*repeat(lagging, 100), make_view(application="v1")])[:2] == (True, 100)


def test_nodes_that_do_not_answer_at_first_are_awaited(lab_up):
    silent = make_view("nobody", age_seconds=None, release=None)
    assert lab_up([*repeat(silent, 100), make_view(application="v1")]).has_succeeded


def test_waiting_for_rollout_ends_if_service_has_started_too_slowly_before(lab_up):
    view = make_view("nobody", application="v1", codes={"reason": {"code": "starting"}})
    reason = {"code": "leaves_role", "cause": {"code": "late_start"}}
    view = view._replace(nodes=(view.nodes[0], replace(view.nodes[1], codes={"reason": reason})))
    assert not lab_up([*repeat(view, 100), make_view(application="v1")]).has_succeeded


def test_waiting_for_rollout_ends_if_application_install_script_fails(lab_up):
    codes = {"setup": {"code": "setup_failed"}}
    failure = "setup.sh failed (exit code 7)"
    failing = make_view(
        "nobody", installation_problem=failure, rollout_message="it waits", codes=codes
    )
    result = lab_up([*repeat(failing, 1000), make_view(application="v1")])
    assert result[:2] == (False, 180)
    assert_names(result.output, failure, " -- cat /etc/bootstrap/setup.said`", " logs`")


@pytest.mark.parametrize(("seconds", "has_succeeded"), [(140, True), (1000, False)])
def test_lab_with_long_election_cycles_gets_time_to_elect_a_node(lab_up, seconds, has_succeeded):
    electing = make_view("nobody", application="v1", worst_case_failover_seconds=140)
    views = [*repeat(electing, seconds), make_view(application="v1")]
    assert lab_up(views).has_succeeded == has_succeeded


def add_failing_witness(view):
    codes = {"setup": {"code": "setup_failed"}}
    witness = replace(view.nodes[0], node="node3", application=None, drained=True, codes=codes)
    return view._replace(nodes=(*view.nodes, witness))


def test_failure_on_witness_does_not_end_wait_for_slow_installation(lab_up):
    installing = make_view("nobody", codes={"setup": {"code": "setup_unfinished"}})
    done = add_failing_witness(make_view(application="v1"))
    assert lab_up([*repeat(add_failing_witness(installing), 1000), done]).has_succeeded


def test_lab_whose_nodes_are_all_drained_fails_soon(lab_up):
    assert lab_up(repeat(make_view("nobody", drained=True), 100))[:2] == (False, 30)
