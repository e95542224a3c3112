"""Build releases and publish them to a simulated cluster."""

import pytest

from tests.protocol.support.clusters import (
    AGENT,
)

PERIOD = 20
OLD_BUILD = "0" * 64
NEW_BUILD = "1" * 64
SIGNERS = 'operator namespaces="azure-active-passive-cluster" ssh-ed25519 AAAA\n'
LONG = pytest.mark.long


def make_release(generation, order="node1 node2 node3", **fields):
    """Return a release. `fields` are fields of `Release`, or `failback` or `build`."""
    settings = AGENT.NodeSettings(PERIOD, 2, 0, "private", True, fields.pop("failback", "auto"))
    defaults = {
        "cluster": "lab",
        "generation": generation,
        "files": {"loader.py": AGENT.AgentFile(fields.pop("build", OLD_BUILD), 1)},
        "nodes": {name: {} for name in order.split()},
        "settings": settings,
        "drained": [],
        "preferred": None,
        "maintenance_until": None,
        "allowed_signers": SIGNERS,
        "cluster_key": None,
    }
    return AGENT.Release(**defaults | fields)


def publish(simulation, newest, *, after=(0, 0, 0, 0, 0)):
    """Serve a release to each node after that node's delay in `after`."""
    for name, seconds in zip(simulation.order, after, strict=False):
        when = simulation.now + seconds
        simulation.at(when, lambda name=name: simulation.publish(name, newest))
