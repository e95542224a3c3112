"""Fixtures that provide a `World`: one node with its own directory, servers and systemd."""

from contextlib import ExitStack

import pytest

from tests.agent.support.world import open_world
from tests.support.fake_program import fake_program  # noqa: F401 - a fixture


@pytest.fixture
def open_node(tmp_path, monkeypatch):
    """Yield a function that creates a `World` with the given options."""
    with ExitStack() as opened:

        def open_one(**options):
            return opened.enter_context(open_world(tmp_path / "root", monkeypatch, **options))

        yield open_one


@pytest.fixture
def world(open_node):
    """Return node1 of three. Both peers vote for it."""
    return open_node()


@pytest.fixture
def node2(open_node):
    """Return node2 of three, while node1 is active."""
    node = open_node(me="node2")
    node.set_peer_active("node1")
    return node
