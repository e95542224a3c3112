"""Commands do not move the service away from unlisted data unless the operator agrees."""

import pytest
from click.testing import _NamedTextIOWrapper

from agent.data.unlisted import UnlistedData, UnlistedPlace
from agent.util.json_codec import to_json
from deploy import CommandError
from deploy.operations.change import apply_release
from deploy.operations.drill import failover
from tests.deploy.support import fake_cluster
from tests.support.messages import assert_names

cluster = fake_cluster.cluster

DATA = to_json(UnlistedData((UnlistedPlace("/opt/uploads", "owned"),)))
WAITING = {"code": "move_waits_for_data", "message": "the failback to node2 is waiting"}
MOVES = pytest.mark.parametrize("args", [["switchover"], ["drain", "node1"]], ids=" ".join)


def report(cluster, node, **fields):
    cluster.extra_status = lambda name: fields if name == node else {}


@MOVES
def test_move_without_terminal_needs_the_printed_option(cluster, args):
    report(cluster, "node1", unlisted_data=DATA)
    error = cluster.run(*args).exception
    assert isinstance(error, CommandError)
    assert_names(str(error), "/opt/uploads", "node1", "--leave-data")
    assert cluster.read_release().generation == 1

    cluster.run_checked(*args, "--leave-data")
    assert cluster.find_active_node() == "node2"


@MOVES
@pytest.mark.parametrize(("answer", "active"), [("y", "node2"), ("n", "node1"), ("", "node1")])
def test_move_asks_at_a_terminal(cluster, monkeypatch, args, answer, active):
    monkeypatch.setattr(_NamedTextIOWrapper, "isatty", lambda _: True)
    report(cluster, "node1", unlisted_data=DATA)
    assert "/opt/uploads" in cluster.run(*args, input=f"{answer}\n").output
    assert cluster.find_active_node() == active


@pytest.mark.parametrize(
    ("node", "args"),
    [
        ("node1", ["drain", "node2"]),
        ("node1", ["switchover", "--to", "node1"]),
        ("node2", ["drain", "node2"]),
        ("node2", ["switchover", "--to", "node3"]),
    ],
)
def test_command_that_moves_nothing_off_the_data_does_not_ask(cluster, node, args):
    report(cluster, node, unlisted_data=DATA)
    cluster.run_checked(*args)


def test_drill_needs_the_option_too(cluster, monkeypatch):
    def begin_drill(*_):
        raise CommandError("The drill has begun.")

    monkeypatch.setattr(failover, "execute_drill", begin_drill)
    report(cluster, "node1", unlisted_data=DATA)
    for args in (["drill"], ["drill", "--crash"]):
        assert_names(str(cluster.run(*args).exception), "/opt/uploads", "--leave-data")
    assert "has begun" in str(cluster.run("drill", "--leave-data").exception)


def test_new_order_says_why_the_service_stays(cluster, monkeypatch):
    monkeypatch.setattr(apply_release, "APPLY_SLACK_SECONDS", 1)
    cluster.forced_active = "node1"
    report(cluster, "node1", unlisted_data=DATA, warnings=[WAITING])
    assert WAITING["message"] in cluster.run_checked("order", "node2", "node1", "node3")
