"""Test what `lab up` prints while an application version is rolled out, and when it gives up."""

from dataclasses import replace
from itertools import count, repeat
from types import SimpleNamespace

import pytest

from agent.features.hidden_files import describe_hidden_files
from agent.features.service_ports import find_loopback_ports
from agent.service.listeners import parse_listeners
from deploy.operations.lab import rollout as lab_rollout
from deploy.operations.lab.rollout import describe_rollout_failure, follow_rollout
from deploy.status.judging.cluster_view import ClusterView
from deploy.status.reading.node_view import NodeView
from tests.support.messages import assert_names


@pytest.fixture(autouse=True)
def one_second_per_poll(monkeypatch):
    monkeypatch.setattr(lab_rollout, "time", SimpleNamespace(monotonic=count().__next__))


def make_view(verdict="served", **fields):
    """Return a view of two nodes that report the same fields."""
    nodes = tuple(
        NodeView(name, "1", "", "", "passive", "", **fields) for name in ("node1", "node2")
    )
    return ClusterView(verdict, "The summary.", "node1", (), None, "", nodes)


def make_failed_view(version):
    reason = {"code": "application_failed", "node": "node2", "version": version}
    message = f"{version} failed on node2: shop.service failed"
    unfit = {"code": "application_failed", "unit": "shop.service"}
    codes = {"application_due": reason, "unfit": unfit}
    return make_view(application="v1", rollout_message=message, codes=codes)


def test_rollout_progress_is_printed_once_per_change():
    views = [make_view(rollout_message=f"tries v2, {seconds} s left") for seconds in (9, 8)]
    lines = []
    follow_rollout([*views, make_view(application="v2")], "v2", lines.append)
    first, second = (line for line in lines if "node2" in line)
    assert first.endswith("  node2: tries v2, 9 s left")
    assert_names(second, "v2")


def test_hidden_changes_of_the_new_version_are_named_even_if_the_role_moves_at_the_end():
    old, new = (describe_hidden_files([path]) for path in ("/data/old", "/data/new"))
    views = [
        make_view(application="v1", warnings=(old,)),
        make_view("unserved", application="v2", warnings=(new,)),
        make_view(application="v2"),
    ]
    lines = []
    follow_rollout(views, "v2", lines.append)
    assert [line for line in lines if "/data/" in line] == [f"warning: {new}."]


def test_success_is_reported_only_after_the_new_active_node_has_checked_its_ports():
    views = [make_view(application="v1", serving_seconds=seconds) for seconds in (0, 2, 4, 6)]
    assert follow_rollout(views, "v1", print) is views[2]


def test_port_on_loopback_is_named_once_even_if_the_node_then_loses_its_role():
    listeners = parse_listeners('tcp LISTEN 0 9 127.0.0.1:1883 *:* users:(("a",pid=7,fd=5))', {"7"})
    (warning,) = find_loopback_ports(listeners, ("1883/tcp",))
    starting = make_view("nobody", warnings=(warning,))
    lines = []
    follow_rollout([starting, starting, make_view("nobody")], "v1", lines.append)
    (line,) = lines
    assert_names(line, warning.message, warning.remedy)


def test_rollout_failure_is_reported_with_troubleshooting_hint():
    lines = []
    view = follow_rollout(repeat(make_failed_view("v2"), 100), "v2", lines.append)
    lines += describe_rollout_failure(view, "v2")
    assert "\n".join(lines).count("shop.service failed") == 1
    assert lines[-2].endswith(" logs node2")
    assert_names(lines[-1], "`publish`")


def test_earlier_failed_version_does_not_abort_wait_for_current_rollout():
    done = make_view(application="v3")
    assert follow_rollout([*repeat(make_failed_view("v2"), 100), done], "v3", print) is done


def test_slow_start_of_service_is_no_failure():
    starting = make_view("nobody", application="v1", codes={"reason": {"code": "starting"}})
    done = make_view(application="v1")
    assert follow_rollout([*repeat(starting, 100), done], "v1", print) is done


def test_waiting_for_rollout_ends_if_service_has_started_too_slowly_before():
    view = make_view("nobody", application="v1", codes={"reason": {"code": "starting"}})
    reason = {"code": "leaves_role", "cause": {"code": "late_start"}}
    view = view._replace(nodes=(view.nodes[0], replace(view.nodes[1], codes={"reason": reason})))
    assert follow_rollout([*repeat(view, 100), make_view(application="v1")], "v1", print) is view


def test_waiting_for_rollout_ends_if_application_install_script_fails():
    codes = {"setup": {"code": "setup_failed"}}
    failure = "setup.sh failed (exit code 7)"
    failing = make_view(
        "nobody", installation_problem=failure, rollout_message="it waits", codes=codes
    )
    lines = []
    views = [*repeat(failing, 1000), make_view(application="v1")]
    assert follow_rollout(views, "v1", lines.append) is failing
    assert_names(lines[0], failure, " -- cat /etc/bootstrap/setup.said`")
    assert_names("\n".join(describe_rollout_failure(failing, "v1")), failure)


def test_lab_with_long_election_cycles_gets_time_to_elect_a_node():
    electing = make_view("nobody", application="v1", worst_case_failover_seconds=140)
    done = make_view(application="v1")
    assert follow_rollout([*repeat(electing, 140), done], "v1", print) is done
    assert follow_rollout([*repeat(electing, 1000), done], "v1", print) is electing


def add_failing_witness(view):
    codes = {"setup": {"code": "setup_failed"}}
    witness = NodeView("node3", "1", "", "", "passive", "", drained=True, codes=codes)
    return view._replace(nodes=(*view.nodes, witness))


def test_failure_on_witness_does_not_end_wait_for_slow_installation():
    installing = make_view("nobody", codes={"setup": {"code": "setup_unfinished"}})
    done = add_failing_witness(make_view(application="v1"))
    views = [*repeat(add_failing_witness(installing), 1000), done]
    assert follow_rollout(views, "v1", print) is done


def test_failed_rollout_points_to_logs_of_node_that_is_not_drained():
    view = add_failing_witness(make_view("nobody", codes={"setup": {"code": "setup_failed"}}))
    assert_names("\n".join(describe_rollout_failure(view, "v1")), "logs node2")
