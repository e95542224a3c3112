"""A machine that is not on Azure: who it is, and that a copy of it is nobody."""

import json
from pathlib import Path

import pytest

from tests.agent.support import loader
from tests.agent.support.world import INSTANCE
from tests.support.http_server import NOT_FOUND, SILENT

MACHINE = "4c4c4544-0038-4a10-8056-b4c04f4d4d32"


@pytest.fixture
def elsewhere(world):
    """A node whose entry names its machine by the UUID; no metadata service is there."""
    world.nodes[world.me][loader.VM_NAME_KEY] = MACHINE
    world.paths.nodes_info.write_text(json.dumps(world.nodes))
    uuid = Path(world.paths.root, loader.PRODUCT_UUID_PATH)
    uuid.parent.mkdir(parents=True)
    uuid.write_text(f"{MACHINE.upper()}\n")
    world.metadata_says(INSTANCE, NOT_FOUND)
    return world, uuid


def test_a_machine_elsewhere_is_known_by_its_uuid(elsewhere):
    world, _ = elsewhere
    world.metadata_says(INSTANCE, SILENT)
    ran = world.run()
    assert (ran.code, world.active) == (0, True)
    assert ran.seconds < 0.95 * world.period  # it does not wait for Azure
    assert world.status()["public_ip"] == world.nodes[world.me]["public_ip"]


@pytest.mark.parametrize("other", [MACHINE[::-1], ""])
def test_a_copy_of_its_disk_stays_passive_on_another_machine(elsewhere, other):
    world, uuid = elsewhere
    uuid.write_text(f"{other}\n")
    assert (world.run().code, world.active) == (2, False)
