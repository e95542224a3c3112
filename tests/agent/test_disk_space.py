"""Tests for the warnings about disks that are full or nearly full."""

import errno
import json
import os

import pytest

from agent.features.disk_space import MAX_MEASUREMENT_AGE_SECONDS
from agent.util.files import overwrite_in_place
from tests.agent.support.disk_space import fake_disks
from tests.agent.support.node_warnings import read_warnings
from tests.support.messages import assert_names

pytestmark = pytest.mark.slow


@pytest.fixture
def node(world):
    world.paths.shared_disk.mkdir(parents=True)
    return world


@pytest.mark.parametrize(
    ("disks", "codes"),
    [
        ({"shared": 89, "system": 89}, []),
        ({"shared": 90}, ["disk_nearly_full"]),
        ({"shared": 100}, ["disk_full"]),
        ({"shared": 1, "inodes": 100, "system_gib": 999}, ["disk_full", "system_disk_full"]),
        ({"system": 90}, ["system_disk_nearly_full"]),
        ({"system": 100}, ["system_disk_full"]),
        ({"system": 99, "system_gib": 999}, []),
    ],
)
def test_node_warns_before_a_disk_is_full(node, disks, codes):
    node.run(prepare=[fake_disks(**disks)])
    assert list(read_warnings(node)) == codes
    node.run(prepare=[fake_disks(shared=50)])
    assert not read_warnings(node)


@pytest.mark.parametrize("ending", ["peer serves", "time passes"])
def test_full_shared_disk_is_still_reported_after_the_node_has_given_it_up(node, ending):
    node.run(prepare=[fake_disks(shared=100)])
    node.take_offline(*node.peers)
    node.advance_clock(30)
    node.run(prepare=[fake_disks()])
    assert not node.is_active
    assert list(read_warnings(node)) == ["disk_full"]
    if ending == "peer serves":
        node.set_peer_active("node2")
    else:
        node.advance_clock(MAX_MEASUREMENT_AGE_SECONDS)
    node.run(prepare=[fake_disks()])
    assert not read_warnings(node)


def test_full_system_disk_is_not_blamed_on_the_empty_mount_point_of_the_shared_disk(node):
    node.run()
    result = node.run("check", prepare=[fake_disks(system=100)])
    assert result.code == 2
    assert_names(result.errors, "system disk")
    assert "/srv/active" not in result.errors


def refuse_new_files_outside_memory():
    real_open = os.open

    def open_file(path, flags, *arguments, **options):
        if flags & os.O_CREAT and "/var/www/" in str(path):
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        return real_open(path, flags, *arguments, **options)

    os.open = open_file


def test_status_page_names_full_system_disk_although_no_file_can_be_created(node):
    node.run()
    node.run(prepare=[fake_disks(system=100), refuse_new_files_outside_memory])
    assert "system_disk_full" in read_warnings(node)


def test_page_that_is_overwritten_in_place_keeps_nothing_of_a_longer_one(tmp_path):
    page = tmp_path / "status.json"
    page.write_text(json.dumps({"reason": "long" * 100}))
    overwrite_in_place(page, "{}")
    assert page.read_text() == "{}"
