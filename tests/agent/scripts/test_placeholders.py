"""Test how the installer treats a generated project's `.keep` files in a shared directory."""

import os

import pytest

from tests.agent.scripts.test_service_installer import SCRIPT_SETTING, SHOP_UNIT, make_table, node
from tests.support.builds import write_tree

__all__ = ["node"]
pytestmark = [pytest.mark.slow, pytest.mark.skipif(os.getuid() != 0, reason="needs root to mount")]

STORAGE = "/var/lib/app/storage"
FILES = '\nfiles = { "/var/lib/app" = "dist" }'
TABLE = make_table(["shop"], [STORAGE]) + FILES
PROJECT = {
    "lib/.keep": "",
    "public/storage": "-> ../storage/app/public",
    "storage/.keep": "",
    "storage/app/public/.gitignore": "*\n",
    "storage/logs/.gitkeep": "",
}
DIRECTORIES = {
    ".": "shop:shop 750",
    "./app": "shop:shop 755",
    "./app/public": "shop:shop 755",
    "./logs": "shop:shop 755",
}


@pytest.fixture(autouse=True)
def write_project(tmp_path):
    write_tree(tmp_path / "dist", PROJECT)


def list_storage(node):
    lines = node.shell(f"cd {STORAGE}; find . -printf '%p %u:%g %m\\n'").splitlines()
    return dict(line.split(" ", 1) for line in lines)


def test_placeholders_become_directories_that_the_service_can_write_to(node):
    node.install(TABLE, SHOP_UNIT)
    assert list_storage(node) == DIRECTORIES
    assert node.get_path("/var/lib/app/lib/.keep").is_file()
    node.shell("setpriv --reuid=shop touch /var/lib/app/public/storage/upload")
    assert "./app/public/upload" in list_storage(node)


@pytest.mark.parametrize(
    "files",
    [
        SHOP_UNIT | {"setup.sh": f"#!/bin/sh\ntest -d {STORAGE}/logs\n"},
        {"setup.sh": "#!/bin/sh\necho User=shop > /etc/systemd/system/shop.service\n"},
    ],
    ids=["script needs the directory", "script installs the unit"],
)
def test_placeholders_work_beside_a_setup_script(node, files):
    node.install(TABLE, files, SCRIPT_SETTING)
    assert list_storage(node) == DIRECTORIES


def test_placeholder_prevents_no_refusal_of_its_shared_directory(node):
    files = {"shop.service": "User=shop\nDynamicUser=yes\n", "setup.sh": "#!/bin/sh\n"}
    refusal = node.refuse(make_table(["shop"], [STORAGE]) + FILES, files, SCRIPT_SETTING)
    assert refusal.code == "dynamic_user"
    assert not node.get_path(STORAGE).exists()


def test_placeholder_replaces_nothing_and_follows_no_link(node):
    write_tree(node.get_path(STORAGE), {"../other": None, "app": "-> ../other", "logs": "data"})
    before = list_storage(node)
    node.install(TABLE, SHOP_UNIT)
    assert list_storage(node) == before
    assert not list(node.get_path("/var/lib/app/other").iterdir())


def test_directory_that_is_shared_later_loses_only_its_placeholder_files(node):
    node.install(make_table(["shop"], []) + FILES, SHOP_UNIT)
    node.shell(f"chown shop {STORAGE}/logs; chmod 700 {STORAGE}/logs")
    node.install(TABLE, SHOP_UNIT)
    assert list_storage(node).keys() == DIRECTORIES.keys()
    assert list_storage(node)["./logs"] == "shop:root 700"


def test_placeholder_changes_nothing_while_the_disk_is_mounted(node):
    """The shared directory then shows the live data, which only the service may change."""
    node.install(TABLE, SHOP_UNIT)
    node.shell(f"python3 /etc/bootstrap/disk.py take; rmdir {STORAGE}/logs")
    node.install(TABLE, SHOP_UNIT)
    assert "./logs" not in list_storage(node)
