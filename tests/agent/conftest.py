"""The nodes of these tests, each with a folder, a port and a systemd of its own."""

from contextlib import ExitStack

import pytest

from tests.agent.support.world import open_world


@pytest.fixture
def open_node(tmp_path, monkeypatch):
    """Opens a node of a cluster, node1 of three at first."""
    with ExitStack() as opened:

        def open_one(**options):
            return opened.enter_context(open_world(tmp_path / "root", monkeypatch, **options))

        yield open_one


@pytest.fixture
def world(open_node):
    """Node1 of three."""
    return open_node()


@pytest.fixture
def node2(open_node):
    """Node2, while node1 is active."""
    node = open_node(me="node2")
    node.leads("node1")
    return node
