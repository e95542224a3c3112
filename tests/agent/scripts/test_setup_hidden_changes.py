"""Test which changes of a setup script are reported as hidden by the shared disk.

The directory `data` is a node's local copy. A test mounts the disk by swapping in another one.
"""

import shutil
import subprocess

import pytest

from agent.features.hidden_files import find_hidden_files
from agent.version.install import snapshots
from agent.version.install.hidden_changes import (
    HIDDEN_CHANGES_FILE,
    HiddenChange,
    save_hidden_changes,
)
from agent.version.install.placeholders import create_placeholder_directories
from agent.version.install.setup_state import SetupPaths
from tests.agent.scripts.test_setup import Node
from tests.agent.test_apache_restart import run_until_warning_changes
from tests.support.http_server import open_web_servers
from tests.support.messages import assert_names, names

FIRST_VERSION = "mkdir -p apps; echo 1 > apps/shop; echo seed > database; chmod 640 database"
SECOND_VERSION = FIRST_VERSION.replace("echo 1", "echo 2")


class SharedDirectory:
    """A node's local copy of a directory, and the copy that the first version put on the disk."""

    def __init__(self, root):
        self.paths = SetupPaths(str(root))
        self.local = root / "data"
        self.disk = root / "disk"
        drop_in = self.paths.unit_dir / "active-disk.service.d/directories.conf"
        for directory in (self.local, drop_in.parent, self.paths.config_dir):
            directory.mkdir(parents=True, exist_ok=True)
        self.paths.document_root.mkdir(parents=True)
        self.install(FIRST_VERSION)
        shutil.copytree(self.local, self.disk)
        (self.disk / "database").write_text("the service's data")
        drop_in.write_text("[Unit]\nX-Directory=/data\nX-Stored=/data\n")
        self.drop_in = drop_in

    def install(self, script, placeholders=()):
        self.paths.version.write_text(f"{hash(script):x}\n")
        snapshots.save_snapshots(self.paths)
        subprocess.run(["sh", "-ec", script], cwd=self.local, check=True)
        destinations = [f"{self.local}/{name}" for name in placeholders]
        create_placeholder_directories(destinations, [str(self.local)])
        snapshots.record_changes_since_snapshots(self.paths)
        snapshots.report_hidden_changes(self.paths)

    def list_reported_files(self):
        """Return the files that the node would name if it were active."""
        aside = self.local.rename(self.local.with_name("aside"))
        self.disk.rename(self.local)
        files = find_hidden_files(self.paths)
        self.local.rename(self.disk)
        aside.rename(self.local)
        return [path.removeprefix(f"{self.local}").lstrip("/") or "." for path in files]


@pytest.fixture
def shared(tmp_path):
    return SharedDirectory(tmp_path)


@pytest.mark.parametrize(
    ("script", "expected"),
    [
        (FIRST_VERSION, []),
        ("rm -r apps; " + FIRST_VERSION, []),
        (SECOND_VERSION, ["apps/shop"]),
        ("cp -p apps/shop old; echo 2 > apps/shop; touch -r old apps/shop; rm old", ["apps/shop"]),
        ("mkdir new; touch new/file", ["new", "new/file"]),
        ("rm apps/shop", ["apps/shop"]),
        ("ln -sf elsewhere apps/shop", ["apps/shop"]),
        ("chmod 600 database", ["database"]),
        ("chmod 700 .", ["."]),
        ("mkfifo pipe", ["pipe"]),
    ],
)
def test_only_a_real_change_is_reported(shared, script, expected):
    shared.install(script)
    assert shared.list_reported_files() == expected


def test_new_placeholder_directory_is_reported_until_the_disk_has_it(shared):
    for script in ("true", "sleep 0.02"):  # File times advance in steps of up to 10 ms.
        shared.install(script, ["apps/.keep", "invoices/.keep"])
        assert shared.list_reported_files() == ["invoices"]
    (shared.disk / "invoices").mkdir()
    assert shared.list_reported_files() == []


def test_placeholder_file_is_reported_only_if_a_script_writes_it(shared):
    for directory in (shared.local, shared.disk):
        (directory / "apps/.keep").touch()
    shared.install("rm apps/.keep; echo '*.key' > .gitignore")
    assert shared.list_reported_files() == [".gitignore"]


def test_new_owner_is_a_change():
    before = {"/file": {"content": "same", "owner": "0:0", "mode": "644"}}
    after = {"/file": before["/file"] | {"owner": "544:0"}}
    (change,) = snapshots.add_snapshot_differences([], before, after, "v2")
    assert (change.file_property, change.wanted) == ("owner", "544:0")


def test_report_lasts_while_later_versions_make_the_same_change(shared):
    shared.install(SECOND_VERSION)
    shared.install(f"sleep 0.02; {SECOND_VERSION}")  # File times advance in steps of up to 10 ms.
    assert shared.list_reported_files() == ["apps/shop"]
    shared.install("true")
    assert shared.list_reported_files() == []
    assert not (shared.paths.config_dir / HIDDEN_CHANGES_FILE).exists()


def test_going_back_to_the_first_version_ends_the_report(shared):
    shared.install(FIRST_VERSION.replace("seed", "another seed"))
    assert shared.list_reported_files() == ["database"]
    shared.install(FIRST_VERSION)
    assert shared.list_reported_files() == []


def test_making_the_same_change_on_the_disk_ends_the_report(shared):
    shared.install(f"{SECOND_VERSION}; chmod 600 database")
    (shared.disk / "apps/shop").write_text("2\n")
    assert shared.list_reported_files() == ["database"]
    (shared.disk / "database").chmod(0o600)
    assert shared.list_reported_files() == []


def test_directory_that_is_no_longer_shared_is_not_reported(shared):
    shared.install(SECOND_VERSION)
    shared.drop_in.unlink()
    assert shared.list_reported_files() == []


def test_change_of_an_interrupted_attempt_is_found_by_the_next_one(shared):
    with pytest.raises(subprocess.CalledProcessError):
        shared.install(f"{SECOND_VERSION}; false")
    shared.install(SECOND_VERSION)
    assert shared.list_reported_files() == ["apps/shop"]


def test_unmount_of_the_disk_during_the_script_is_not_a_change(shared, monkeypatch):
    """A node that installs the service again hands over meanwhile, and its probe goes first."""
    mount_points = {shared.paths.shared_disk}
    monkeypatch.setattr("os.path.ismount", mount_points.__contains__)
    shared.install("echo 'the local copy' > database")
    assert shared.list_reported_files() == []


def test_directory_that_takes_too_long_to_scan_is_skipped(shared, monkeypatch, capsys):
    monkeypatch.setattr(snapshots, "MAX_SNAPSHOT_SECONDS", -1)
    shared.install(SECOND_VERSION)
    assert shared.list_reported_files() == []
    assert str(shared.local) in capsys.readouterr().out


@pytest.mark.parametrize("text", ["", "{", "7", "[7]", '[["too", "short"]]'])
def test_damaged_record_is_replaced(shared, text):
    (shared.paths.config_dir / HIDDEN_CHANGES_FILE).write_text(text)
    assert shared.list_reported_files() == []
    shared.install(SECOND_VERSION)
    assert shared.list_reported_files() == ["apps/shop"]


UPGRADES_A_PACKAGE = b"""#!/bin/sh
set -eu
cd ../../../data
run_hooks() {
    apt-config dump --format '%v%n' "DPkg::$1" | grep setup.py | sh
}
echo 2 > apps/before
run_hooks Pre-Invoke
echo upgraded > database
run_hooks Post-Invoke
echo 2 > apps/after
"""


@pytest.mark.slow
@pytest.mark.skipif(not shutil.which("apt-config"), reason="needs apt")
def test_changes_by_packages_are_left_out_but_not_those_around_them(tmp_path):
    with open_web_servers() as web:
        node = Node(tmp_path, web.site("127.0.0.1"))
        shared = SharedDirectory(tmp_path)
        output = node.install_version({"setup.sh": UPGRADES_A_PACKAGE})
    assert shared.list_reported_files() == ["apps/after", "apps/before"]
    assert f"{shared.local}/apps/after" in output


@pytest.mark.slow
def test_only_the_active_node_warns_and_it_names_a_few_files(world):
    drop_in = world.paths.agent_unit.with_name("active-disk.service.d") / "directories.conf"
    drop_in.parent.mkdir()
    drop_in.write_text("[Unit]\nX-Stored=/data\n")
    files = [f"{world.root}/data/{name}" for name in ("a\nb", "c\udcff", "d", "e")]
    changes = [HiddenChange(path, "mode", "", "644", "") for path in files]
    save_hidden_changes(world.paths, changes)
    world.start_as_active()
    warning = run_until_warning_changes(world, "")["warning"]
    assert_names(
        warning, f"{world.root}/data/a\\nb, {world.root}/data/c\\udcff, {world.root}/data/d"
    )
    assert not names(warning, files[-1])
    assert [each["code"] for each in world.read_status()["warnings"]] == ["setup_changes_hidden"]
    world.take_offline(*world.peers)
    assert run_until_warning_changes(world, warning)["warning"] == ""


@pytest.mark.parametrize(("new_name", "changes"), [("mysql:mysql", []), ("shop:shop", ["owner"])])
def test_new_id_of_the_same_owner_is_no_change(new_name, changes):
    before = {"/data/a": {"owner": "104:104", "owner_name": "mysql:mysql"}}
    after = {"/data/a": {"owner": "544:544", "owner_name": new_name}}
    found = snapshots.add_snapshot_differences([], before, after, "v2")
    assert [change.file_property for change in found] == changes
