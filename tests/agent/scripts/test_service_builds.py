"""Test how a node installs a large build with links, and notices later edits."""

import hashlib
import json
import os
import random
import shutil
from pathlib import Path

import pytest

from agent.features.changed_installation import find_restore_command, list_edited_files
from agent.features.hidden_files import is_change_in_effect
from agent.util.paths import Paths
from agent.version.install import installed_paths
from agent.version.install.hidden_changes import HiddenChange, read_file_state
from agent.version.install.own_files import install_files, uninstall_all_files_except
from deploy.cluster.settings import load_settings
from deploy.release.version_content import build_version_files
from tests.support.builds import LARGE_BYTES, describe_tree, write_tree
from tests.support.installation import install_operator_files
from tests.support.messages import raises_refusal

MB = 1 << 20


class Node:
    """A root directory that installs the directory `dist` at /opt/app."""

    def __init__(self, directory):
        self.directory = directory
        self.root = directory / "root"
        self.app = self.root / "opt/app"
        self.paths = Paths(str(self.root))
        self.paths.runtime_dir.mkdir(parents=True)
        self.work_dir = self.paths.config_dir / "setup.run"

    def install(self, tree, files='"/opt/app" = "dist"'):
        write_tree(self.directory / "dist", tree)
        config = self.directory / "cluster.toml"
        config.write_text(f'[service]\nunits = "app"\nfiles = {{ {files} }}')
        version = build_version_files(load_settings(config, {}))
        write_tree(self.work_dir, version)
        write_tree(self.paths.config_dir / "setup", version)
        os.chdir(self.work_dir)
        install_operator_files(self.root)
        self.installed_at = wait_for_new_ctime(self.directory)

    def list_edits(self):
        return list_edited_files(self.paths, self.installed_at)


def wait_for_new_ctime(directory):
    """Return a time that no earlier change exceeds, and that every later change does."""
    directory.touch()
    earlier = directory.stat().st_ctime
    while directory.stat().st_ctime == earlier:
        directory.touch()
    return earlier


@pytest.fixture
def node(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    return Node(tmp_path)


def test_large_program_is_whole_and_executable_and_has_no_third_copy(node):
    program = b"\x7fELF" + random.Random(1).randbytes(LARGE_BYTES)
    node.install({"server": program}, '"/opt/app/server" = "dist/server"')
    assert (node.app / "server").read_bytes() == program
    assert (node.app / "server").stat().st_mode & 0o777 == 0o755
    assert sum(path.stat().st_size for path in node.work_dir.iterdir()) < MB
    # /etc/bootstrap/setup has only the parts, which `cp` cannot restore.
    assert find_restore_command(node.paths, "/opt/app/server") is None


def test_more_than_nine_parts_are_joined_in_order(node, monkeypatch):
    monkeypatch.setattr("deploy.release.parts.PART_BYTES", 1000)
    content = random.Random(1).randbytes(11_500)
    node.install({"app.jar": content}, '"/opt/app/app.jar" = "dist/app.jar"')
    assert len(list(node.paths.config_dir.glob("setup/*-app.jar"))) == 12
    assert (node.app / "app.jar").read_bytes() == content


def test_names_with_unicode_spaces_arrive(node):
    names = ["Screenshot 9.41.00\u202fAM.png", "price\u00a0list/a.pdf", "form\u3000A.pdf"]
    node.install({name: name for name in names})
    assert [(node.app / name).read_text() for name in names] == names


def test_files_of_any_size_and_name_arrive_unchanged(node):
    draw = random.Random(1)
    sizes = {"empty": 0, "Größe/日本 語.txt": 7, "one block": MB // 4, "z": MB + 1}
    node.install({name: draw.randbytes(size) for name, size in sizes.items()})
    assert describe_tree(node.app) == describe_tree(node.directory / "dist")


def test_modes_and_empty_directories_are_not_taken_from_the_source(node):
    write_tree(node.directory / "dist", {"run": "#!/bin/sh\n", "worker": "exec php\n", "tmp": None})
    (node.directory / "dist/worker").chmod(0o750)
    node.install({})
    modes = {path.name: path.stat().st_mode & 0o777 for path in node.app.iterdir()}
    assert modes == {"run": 0o755, "worker": 0o644}


@pytest.mark.parametrize(
    ("old_mb", "new_mb", "fits"), [(0, 3, 1), (0, 5, 0), (2, 3, 1), (3, 3, 1), (3, 5, 0)]
)
def test_version_without_room_is_refused_before_any_change(node, monkeypatch, old_mb, new_mb, fits):
    node.install({"app.jar": b"1" * old_mb * MB, "lib/a.js": "old", "link": "-> lib"})
    before = describe_tree(node.app)
    four_mb_free = os.statvfs_result((4096, 4096, 9999, 1024, 1024, 0, 0, 0, 0, 255))
    monkeypatch.setattr(os, "statvfs", lambda _: four_mb_free)
    new_files = {"app.jar": b"2" * new_mb * MB, "lib/a.js": "new"}
    if fits:
        node.install(new_files)
        assert describe_tree(node.app) == describe_tree(node.directory / "dist")
        return
    with raises_refusal("no_room", "4 MB"):
        node.install(new_files)
    assert describe_tree(node.app) == before


def test_full_file_system_refuses_no_version_that_leaves_its_files_unchanged(node, monkeypatch):
    node.install({"app.jar": b"1" * MB})
    before = describe_tree(node.app)
    nothing_free = os.statvfs_result((4096, 4096, 9999, 0, 0, 0, 0, 0, 0, 255))
    monkeypatch.setattr(os, "statvfs", lambda _: nothing_free)
    node.install({})
    assert describe_tree(node.app) == before


def test_room_counts_on_the_file_system_that_a_link_leads_to(node, monkeypatch):
    write_tree(node.root, {"data/app": None, "opt/app": "-> ../data/app"})
    free_blocks = {node.root / "data": 1024}
    monkeypatch.setattr(os.path, "ismount", lambda path: Path(path) in (Path("/"), *free_blocks))
    monkeypatch.setattr(
        os,
        "statvfs",
        lambda path: os.statvfs_result((4096, 4096, 9999, free_blocks.get(path, 0), *[0] * 6)),
    )
    node.install({"app.jar": b"1" * MB})
    assert (node.root / "data/app/app.jar").stat().st_size == MB


@pytest.mark.parametrize("new_target", [None, "other"])
@pytest.mark.parametrize("name", ["to-file", "to-directory"])
def test_deleted_or_redirected_link_counts_as_an_edit(node, name, new_target):
    node.install({"lib/a": "a", "other/a": "a", "to-file": "-> lib/a", "to-directory": "-> lib"})
    assert node.list_edits() == []
    (node.app / name).unlink()
    if new_target:
        (node.app / name).symlink_to(new_target)
    assert node.list_edits() == [f"/opt/app/{name}"]


def test_touched_files_are_read_again_only_after_another_change(node, monkeypatch):
    node.install({"touched": "a", "edited": "b"})
    (node.app / "touched").touch()
    (node.app / "edited").write_text("edit")
    assert node.list_edits() == ["/opt/app/edited"]
    with monkeypatch.context() as patch:
        patch.setattr(installed_paths, "hash_file", None)
        assert node.list_edits() == ["/opt/app/edited"]
    wait_for_new_ctime(node.directory)
    (node.app / "touched").write_text("edit")
    assert node.list_edits() == ["/opt/app/edited", "/opt/app/touched"]


def test_edit_is_found_in_a_directory_that_was_swapped_in(node):
    node.install({"a": "a", "b": "b"})
    copy = shutil.copytree(node.app, node.app.with_name("new"))
    (copy / "a").write_text("edit")
    assert node.list_edits() == []
    node.app.rename(node.app.with_name("old"))
    copy.rename(node.app)
    assert node.list_edits() == ["/opt/app/a"]


def test_link_finds_its_target_from_a_directory_that_the_operator_has_moved(node):
    write_tree(node.root, {"data/static": None, "opt/app/static": "-> ../../data/static"})
    node.install({"lib/a.js": "a", "static/a.js": "-> ../lib/a.js"})
    assert (node.app / "static/a.js").read_text() == "a"


def test_existing_tree_is_backed_up_and_comes_back(tmp_path, monkeypatch):
    monkeypatch.setattr("agent.version.install.own_files.BACKUPS_PER_COMMAND", 2)
    write_tree(tmp_path / "opt", {f"lib {number % 2}/-{number}": "theirs" for number in range(5)})
    before = describe_tree(tmp_path / "opt")
    install_files(tmp_path, {f"/opt/{name}": b"ours" for name in before})
    assert len(json.loads((tmp_path / "etc/bootstrap/installer/files.json").read_text())) == 5
    assert set(describe_tree(tmp_path / "opt").values()).isdisjoint(before.values())
    uninstall_all_files_except(tmp_path, ())
    assert describe_tree(tmp_path / "opt") == before


def test_hidden_change_at_the_end_of_a_large_archive_is_noticed(tmp_path):
    path = Path(tmp_path, "app.jar")
    contents = set()
    for end in (b"1", b"2"):
        path.write_bytes(bytes(20 * MB) + end)
        contents.add(read_file_state(path)["content"])
    assert len(contents) == 2


def test_hidden_change_to_a_large_file_that_0_13_3_has_recorded_can_take_effect(tmp_path):
    path = Path(tmp_path, "app.jar")
    path.write_bytes(bytes(20 * MB))
    wanted = f"{20 * MB} bytes {hashlib.sha256(bytes(16 * MB)).hexdigest()}"
    assert is_change_in_effect(HiddenChange(str(path), "content", "", wanted, "5f3a9c01"))


@pytest.mark.parametrize(("local", "edited"), [("/opt/app/cache", []), ("/", ["cache/routes"])])
def test_file_that_the_service_rewrites_in_a_local_directory_is_no_edit(node, local, edited):
    node.install({"cache/routes": "old", "cache.py": "old"})
    description = node.paths.config_dir / "setup/service.json"
    lists = {"local_directories": [local]}
    description.write_text(json.dumps(json.loads(description.read_text()) | lists))
    write_tree(node.app, {"cache/routes": "new", "cache.py": "new"})
    assert node.list_edits() == [f"/opt/app/{name}" for name in ("cache.py", *edited)]
