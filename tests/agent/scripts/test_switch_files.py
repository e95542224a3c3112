"""A node that gets its builds in place has the files of a new VM, and can always go back."""

import contextlib
import itertools
import json
import os
import random
import shutil
from pathlib import Path

import pytest

from agent.util.json_codec import to_json
from agent.util.programs import run_program
from agent.version.download.fetch_files import prepare_work_dir
from agent.version.download.store_secrets import install_secrets
from agent.version.install.description import DESCRIPTION_NAME, NodeService
from agent.version.install.installed_paths import LINK_TARGET_PREFIX, is_link_path
from agent.version.install.installer import replace_operator_files
from agent.version.install.own_files import install_files
from agent.version.install.placeholders import list_placeholders
from agent.version.install.setup_state import VERSION_HASH_CHARS, SetupPaths
from agent.version.install.sources import read_operator_files
from agent.version.install.units import BUILD_ID_PATH
from agent.version.switch import journal, staging
from agent.version.switch.journal import (
    close_journal,
    exchange_files,
    open_journal,
    read_journal,
    remove_work_directories,
)
from agent.version.switch.order import SwitchOrder
from agent.version.switch.staging import NeedsInstallerError, stage_version
from deploy.cluster.secret_files import read_present_secrets
from deploy.cluster.settings import load_settings
from deploy.cluster.setup_files import format_checksums
from deploy.release import parts
from deploy.release.version_content import build_version_files
from deploy.release.version_encryption import build_published_version
from tests.agent.scripts.test_service_trees import (
    BYTECODE,
    PART_BYTES,
    WRITING_CALLS,
    Killed,
    draw_links,
    draw_version,
)
from tests.support.builds import write_tree
from tests.support.quick_openssl import quick_openssl  # noqa: F401 - a fixture

pytestmark = pytest.mark.slow

KEY = "5e" * 32 + "\n"
UNIT = "[Service]\nExecStart=/opt/app/main.py {}\nLoadCredential=token\n"
PROGRAM = "#!/bin/sh\n"
NOT_COMPARED = ("etc/bootstrap/releases", "etc/bootstrap/setup.run", "etc/bootstrap/switch.")
BACKUPS = "etc/bootstrap/installer/originals"


class Version:
    """What the command publishes for a build in /opt/app, and for single files by their paths."""

    def __init__(self, project, build, *, single=None, option="", secret=None):
        shutil.rmtree(project, ignore_errors=True)
        write_tree(project / "app", {"main.py": ""} | build)
        sources = {path: f"file{number}" for number, path in enumerate(single or {})}
        write_tree(project, {sources[path]: text for path, text in (single or {}).items()})
        entries = "".join(f'"{path}" = "{name}"\n' for path, name in sources.items())
        unit = UNIT.format(option)
        write_tree(
            project,
            {
                "cluster.toml": f"disk_gib = 1\nsecrets = {['token'] if secret else []}\n"
                '[service]\nunits = ["app"]\nkeep_running = []\n'
                'directories = ["/opt/app/uploads"]\n'
                f'[service.files]\n"/opt/app" = "app"\n{entries}',
                "app.service": unit if secret else unit.replace("LoadCredential=token\n", ""),
                "token": secret or "",
                "key": KEY,
            },
        )
        (project / "token").chmod(0o600)
        settings = load_settings(project / "cluster.toml", {})
        self.files = dict(build_version_files(settings).items())
        self.checksums = format_checksums(self.files)
        self.entry = {"version": self.checksums.split()[2][:VERSION_HASH_CHARS]}
        if secret:
            secrets = read_present_secrets(settings.secrets)
            published = build_published_version(self.files, secrets, None, project / "key")
            self.entry = to_json(published, sparse=True)
        self.name = self.entry["version"]


class Node:
    """A root directory, which may have files from before the first installation."""

    site = None  # The version that a download finds.

    def __init__(self, root, foreign):
        self.root = root
        self.paths = SetupPaths(str(root))
        write_tree(root, {"etc/bootstrap/releases/1": None, "opt": None, **foreign})
        self.paths.cluster_key.write_text(KEY)
        for name in filter(foreign.get, foreign):
            (root / name).chmod(0o640)

    def receive_release(self, version):
        release = json.dumps({"generation": 1, "application": version.entry})
        (self.paths.releases_dir / "1/release.json").write_text(release)
        Node.site = version

    def install(self, version):
        """Do what setup.py and the installer do to the files."""
        paths = self.paths
        self.receive_release(version)
        paths.version.write_text(f"{version.name[-VERSION_HASH_CHARS:]}\n")
        paths.setup_checksums.write_text(version.checksums)
        paths.files_dir.mkdir()
        for name in version.files:
            download_file(paths, "", name, "")
        prepare_work_dir(paths, "")
        install_secrets(paths)
        with contextlib.chdir(paths.work_dir):
            service = NodeService(**json.loads(Path(DESCRIPTION_NAME).read_bytes()))
            files = read_operator_files(service)
            for name in list_placeholders(files, service.directories):
                del files[name]
            replace_operator_files(self.root, service, files)
        install_files(self.root, {BUILD_ID_PATH: f"{service.build_id}\n".encode()})

    def stage(self, version):
        self.receive_release(version)
        order = SwitchOrder(version.name, version.checksums)
        open_journal(self.paths, stage_version(self.paths, order, ""))

    def exchange(self, side):
        exchange_files(read_journal(self.paths), side, on_progress=lambda: None)

    def close(self):
        close_journal(self.paths)
        remove_work_directories(self.paths)

    def exchange_until_killed(self, side, steps):
        """Let an exchange make only so many system calls. Return whether it was killed."""
        allowed_steps = iter(range(steps))

        def limit(call):
            def limited_call(*args, **options):
                if next(allowed_steps, None) is None:
                    raise Killed
                return call(*args, **options)

            return limited_call

        with pytest.MonkeyPatch.context() as patch, contextlib.suppress(Killed):
            for name in (*WRITING_CALLS, "link"):
                patch.setattr(os, name, limit(getattr(os, name)))
            self.exchange(side)
            return False
        return True

    def describe(self):
        """Return the mode and the content or target of each path."""
        tree = {}
        for parent, directories, files in os.walk(self.root):
            for path in (Path(parent, name) for name in directories + files):
                name = str(path.relative_to(self.root))
                if not name.startswith((*NOT_COMPARED, BACKUPS)):
                    tree[name] = oct(path.lstat().st_mode), read_content(path)
        return tree


def read_content(path):
    if path.is_symlink():
        return path.readlink()
    if path.is_dir():
        return None
    if path.name != "files.json":
        return path.read_bytes()
    # Only the installers up to 0.13.3 need the checksum of a link's target.
    return {
        name: [
            each for each in entries if each.startswith(LINK_TARGET_PREFIX) == is_link_path(name)
        ]
        for name, entries in json.loads(path.read_bytes()).items()
    }


def download_file(paths, _site_url, name, _digest):
    (paths.files_dir / name).write_bytes(Node.site.files[name])


class History:
    """A node that gets one build after the other in place."""

    def __init__(self, directory, first, foreign=None):
        self.directory = directory
        self.foreign = foreign or {}
        self.new_vms = itertools.count()
        self.node = self.create_vm(first)

    def create_vm(self, version):
        node = Node(self.directory / f"vm{next(self.new_vms)}", self.foreign)
        node.install(version)
        return node

    def switch(self, version):
        """Undo a version once, then keep it, and compare the node with a new VM."""
        node = self.node
        old_tree = node.describe()
        node.stage(version)
        assert node.describe() == old_tree, "the staging has changed the node"
        node.exchange("new")
        node.exchange("old")
        node.close()
        assert node.describe() == old_tree
        node.stage(version)
        node.exchange("new")
        node.close()
        assert node.describe() == self.create_vm(version).describe()
        assert not list(node.paths.config_dir.glob("switch.*"))


@pytest.fixture(autouse=True)
def replace_disk_and_network(monkeypatch):
    def run_without_sync(*argv, **options):
        return "" if argv[0] == "sync" else run_program(*argv, **options)

    monkeypatch.setattr(os, "fsync", lambda _: None)
    monkeypatch.setattr(journal, "run_program", run_without_sync)
    monkeypatch.setattr("agent.version.install.own_files.run_program", run_without_sync)
    monkeypatch.setattr(staging, "download_file", download_file)
    monkeypatch.setattr(parts, "PART_BYTES", 2 * PART_BYTES)


@pytest.fixture
def build(tmp_path):
    return lambda *arguments, **options: Version(tmp_path / "project", *arguments, **options)


CHANGES = {
    "files": ({"a": "1", "b": "1", "c": "1"}, {"a": "2", "c": "1", "d": "1"}),
    "program": ({"a": "text", "b": PROGRAM}, {"a": PROGRAM, "b": "text", "c": PROGRAM}),
    "link": ({"a": "1", "b": "2", "l": "-> a"}, {"a": "1", "b": "2", "l": "-> b", "m": "-> ."}),
    "chain of links": ({"a": "1"}, {"a": "1", "l": "-> a", "m": "-> l"}),
    "file and link to equal content": ({"a": "1", "b": "1"}, {"a": "1", "b": "-> a"}),
    "file and directory": ({"a": "1"}, {"a/b/c": "1", "a/d": "1"}),
    "link and directory": ({"a/b/c": "1", "l": "-> a"}, {"a/b/c": "1", "l/b/c": "1"}),
    "link and directory swap": ({"a/b/c": "1", "l": "-> a"}, {"l/b/c": "2", "a": "-> l"}),
    "subdirectories": ({"a/b/c": "1", "a/d": "1"}, {"e/f/g": "1"}),
    "placeholder": ({}, {"uploads/avatars/.keep": ""}),
}


@pytest.mark.parametrize("change", CHANGES)
def test_switch_and_switch_back_leave_the_files_of_a_new_vm(change, build, tmp_path):
    first, second = map(build, CHANGES[change])
    history = History(tmp_path, first)
    history.switch(second)
    history.switch(first)


@pytest.mark.parametrize("change", CHANGES)
def test_killed_exchange_can_be_finished_in_either_direction(change, build, tmp_path):
    first, second = map(build, CHANGES[change])
    node = History(tmp_path, first).node
    trees = {"old": node.describe()}
    node.stage(second)
    node.exchange("new")
    trees["new"] = node.describe()
    for (start, goal), end in itertools.product(itertools.permutations(trees), trees):
        for steps in itertools.count():
            node.exchange(start)
            was_killed = node.exchange_until_killed(goal, steps)
            node.exchange(end)
            assert node.describe() == trees[end], f"killed after {steps} calls towards {goal}"
            if not was_killed:
                break


@pytest.mark.parametrize(
    "seed", [pytest.param(n, marks=[pytest.mark.long] if n >= 5 else []) for n in range(100)]
)
def test_node_with_random_builds_in_its_past_has_the_files_of_a_new_vm(seed, build, tmp_path):
    draw = random.Random(seed)

    def draw_build():
        entries = (name.partition(" -> ") for name in draw_links(draw, draw_version(draw, set())))
        return build(
            {
                name: f"-> {target}" if target else draw.choice(["1", "2", PROGRAM])
                for name, _, target in entries
            }
        )

    history = History(tmp_path, draw_build())
    for _ in range(5):
        history.switch(draw_build())


def test_foreign_file_keeps_its_mode_and_comes_back(build, tmp_path):
    history = History(tmp_path, build({}), foreign={"opt/app/a": "of a package", "opt/app/d": None})
    for tree in ({"a": "1", "d/b": "1"}, {"a": PROGRAM}, {"a": "-> main.py"}, {"a": "2"}, {}):
        history.switch(build(tree))
    assert (history.node.root / "opt/app/a").read_text() == "of a package"


def test_single_file_and_directory_of_single_files_replace_each_other(build, tmp_path):
    first = build({}, single={"/opt/tool/lib/a": "1"})
    history = History(tmp_path, first)
    history.switch(build({}, single={"/opt/tool": PROGRAM}))
    history.switch(first)


def test_edited_or_deleted_file_is_restored_although_the_build_has_not_changed_it(build, tmp_path):
    history = History(tmp_path, build({"a": "1", "b": "1", "c": "1"}))
    (history.node.root / "opt/app/a").write_text("edited")
    (history.node.root / "opt/app/b").unlink()
    history.switch(build({"a": "1", "b": "1", "c": "2"}))


def test_edited_file_that_the_build_has_lost_stays(build, tmp_path):
    node = History(tmp_path, build({"a": "1"})).node
    (node.root / "opt/app/a").write_text("edited")
    node.stage(build({}))
    node.exchange("new")
    assert (node.root / "opt/app/a").read_text() == "edited"


def test_changed_secret_and_unit_file_are_exchanged_with_the_build(build, tmp_path):
    first, second = "first password", "second password"
    history = History(tmp_path, build({}, secret=first))
    history.switch(build({}, secret=second))
    history.switch(build({}, secret=second, option="--verbose"))
    assert (history.node.paths.credential_dir / "token").read_text() == second


def test_edited_unit_file_needs_the_installer_only_if_the_version_changes_it(build, tmp_path):
    node = History(tmp_path, build({})).node
    unit = node.paths.unit_dir / "app.service"
    unit.write_text("edited by the setup script")
    with pytest.raises(NeedsInstallerError, match=r"app\.service"):
        node.stage(build({}, option="--verbose"))
    node.stage(build({"a": "1"}))
    node.exchange("new")
    assert unit.read_text() == "edited by the setup script"


@pytest.mark.parametrize("leftover", [BYTECODE, "cache.db"])
def test_old_file_comes_back_after_the_new_version_wrote_into_its_place(leftover, build, tmp_path):
    node = History(tmp_path, build({"a": "1"})).node
    node.stage(build({"a/b": "1"}))
    node.exchange("new")
    write_tree(node.root / "opt/app/a", {leftover: ""})
    node.exchange("old")
    assert (node.root / "opt/app/a").read_text() == "1"


def test_foreign_content_in_the_place_of_a_new_file_fails_the_exchange(build, tmp_path):
    node = History(tmp_path, build({"a/b": "1"})).node
    (node.root / "opt/app/a/notes").write_text("of the operator")
    old_tree = node.describe()
    node.stage(build({"a": "1"}))
    with pytest.raises(IsADirectoryError):
        node.exchange("new")
    node.exchange("old")
    assert node.describe() == old_tree
