"""Test the warning about a first-boot document in Azure's `userData` field."""

import base64
import gzip
import json

import pytest

from agent.features.exposed_key import has_cluster_key
from deploy.cloud_init import render_user_data
from deploy.cluster.settings import Settings
from tests.agent.support.notifications import run_periods
from tests.agent.support.world import INSTANCE
from tests.deploy.support.releases import NODES
from tests.support.http_server import Page

KEY = "5e" * 32
DOCUMENT = render_user_data(
    "node1",
    NODES,
    Settings(),
    setup={},
    bootstrap_url="http://site",
    cluster_key=KEY,
    allowed_signers="",
).encode()


def serve_user_data(world, content):
    address = {"privateIpAddress": world.nodes["node1"]["private_ip"]}
    instance = {
        "compute": {"name": "node1", "userData": base64.b64encode(content).decode()},
        "network": {"interface": [{"ipv4": {"ipAddress": [address]}}]},
    }
    world.serve_metadata(INSTANCE, Page(json.dumps(instance)))


def run_until_warning(world, *, is_expected):
    """Run the agent until its warning comes or goes. A run may exit before its check has ended."""
    for _ in range(20):
        run_periods(world)
        codes = [warning["code"] for warning in world.read_status()["warnings"]]
        if ("cluster_key_exposed" in codes) == is_expected:
            return
    pytest.fail(f"The warnings are still {codes}.")


@pytest.mark.slow
def test_node_warns_until_user_data_is_cleared(world):
    serve_user_data(world, DOCUMENT)
    run_until_warning(world, is_expected=True)
    assert KEY not in json.dumps(world.read_status())
    serve_user_data(world, b"")
    run_until_warning(world, is_expected=False)


@pytest.mark.parametrize(
    ("content", "has_key"),
    [(gzip.compress(DOCUMENT), True), (b"role: web", False), (b"\x1f\x8b broken", False)],
    ids=["compressed", "unrelated", "broken"],
)
def test_only_first_boot_document_counts_as_exposed_key(content, has_key):
    assert has_cluster_key(base64.b64encode(content).decode()) == has_key
