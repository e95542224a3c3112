"""Tests for the identity of a machine outside Azure."""

import json
from pathlib import Path

import pytest

from agent.config.identity import PRODUCT_UUID_PATH
from agent.config.nodes_info import VM_NAME_KEY
from tests.agent.support.world import INSTANCE
from tests.support.http_server import NOT_FOUND, SILENT

MACHINE_UUID = "4c4c4544-0038-4a10-8056-b4c04f4d4d32"


@pytest.fixture
def non_azure_node(world):
    """Return a node that is listed by its UUID and has no metadata service, and its UUID file."""
    world.nodes[world.me][VM_NAME_KEY] = MACHINE_UUID
    world.paths.nodes_info.write_text(json.dumps(world.nodes))
    uuid = Path(world.paths.root, PRODUCT_UUID_PATH)
    uuid.parent.mkdir(parents=True)
    uuid.write_text(f"{MACHINE_UUID.upper()}\n")
    world.serve_metadata(INSTANCE, NOT_FOUND)
    return world, uuid


def test_non_azure_node_is_identified_by_product_uuid(non_azure_node):
    world, _ = non_azure_node
    world.serve_metadata(INSTANCE, SILENT)
    result = world.run()
    assert result.code == 0
    assert world.is_active
    assert result.seconds < 0.95 * world.period  # The run does not wait for metadata.
    assert world.read_status()["public_ip"] == world.nodes[world.me]["public_ip"]


@pytest.mark.parametrize("other", [MACHINE_UUID[::-1], ""])
def test_cloned_disk_stays_passive_on_other_machine(non_azure_node, other):
    world, uuid = non_azure_node
    uuid.write_text(f"{other}\n")
    assert world.run().code == 2
    assert not world.is_active
