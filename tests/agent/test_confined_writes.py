"""Test what a node says about the places to which its confined units cannot write."""

import json
import os
from dataclasses import replace
from types import SimpleNamespace

import pytest

from agent.features import confined_writes
from agent.reporting import closed_directories
from agent.reporting.failed_write_advice import limit_to_publishable_path
from agent.reporting.node_status import NodeStatus, decode_node_status, encode_node_status
from agent.util.background import BackgroundTasks
from agent.util.paths import Paths
from deploy.operations.change.rollout_progress import ProgressLog
from deploy.operations.lab.rollout import is_review_pending
from deploy.status.reading.fetch import parse_json_object
from deploy.status.reading.node_view import NodeView
from tests.support.builds import write_tree
from tests.support.messages import assert_names

USER_ID = 700
VERSION = "20270101-0123abcd"


class Node:
    """A node with the confined unit wiki.service, whose journal is a file."""

    def __init__(self, root):
        self.root = root
        self.paths = Paths(str(root))
        self.now = 1000.0
        lists = {"directories": ["/var/lib/db"], "local_directories": ["/srv/cache"]}
        files = {
            "etc/passwd": f"root:x:0:0::/root:/bin/sh\nwiki:x:{USER_ID}:9::/home/wiki:/bin/sh\n",
            "etc/systemd/system/wiki.service.d/zz-writes-of-cluster.conf": "",
            "etc/bootstrap/setup/service.json": json.dumps(lists),
            "etc/bootstrap/setup.version": "0123abcd\n",
            "etc/bootstrap/setup.done": "",
            "opt/wiki/wiki.py": "code",
            "opt/wiki/uploads/.keep": "",
            "journal": "",
            "queries": "",
        }
        write_tree(root, files)
        for directory in (self.paths.runtime_dir, self.paths.probe.parent):
            directory.mkdir(parents=True, exist_ok=True)

    def give(self, *directories):
        for directory in directories:
            (self.root / directory).mkdir(parents=True, exist_ok=True)
            os.chown(self.root / directory, USER_ID, USER_ID)

    def log(self, *messages, unit="wiki.service"):
        """Replace the journal's new entries."""
        entries = [json.dumps({"_SYSTEMD_UNIT": unit, "MESSAGE": text}) for text in messages]
        (self.root / "journal").write_text("\n".join(entries))

    def run(self, seconds=61, passes=2):
        """Run the agent after some time, and return the node's status."""
        self.now += seconds
        settings = SimpleNamespace(timing=SimpleNamespace(optional_wait_seconds=20))
        background = BackgroundTasks()
        for _ in range(passes):
            facts = SimpleNamespace(paths=self.paths, settings=settings)
            feature = confined_writes.ConfinedWritesFeature(facts, background, 0)
            fields = feature.after_cycle(None)
            warnings = tuple(feature.list_warnings(None))
            feature.finish_run()
        background.shutdown()
        page = json.dumps(encode_node_status(NodeStatus(warnings=warnings, **fields)))
        return NodeView(**vars(decode_node_status(parse_json_object(page.encode()))))

    def count_queries(self):
        return len((self.root / "queries").read_text().splitlines())


@pytest.fixture
def node(tmp_path, fake_program, monkeypatch):
    node = Node(tmp_path)
    fake_program("journalctl", f"cd '{tmp_path}'; echo >> queries; grep . journal")
    profile = SimpleNamespace(units=[{"Id": "wiki.service", "User": "wiki"}])
    monkeypatch.setattr(closed_directories, "read_service_profile", lambda _: profile)
    monkeypatch.setattr(confined_writes, "read_raw_clock", lambda: node.now)
    return node


def print_rollout(status, version=VERSION):
    """Return what `publish` prints after two polls of two nodes with that status."""
    lines = []
    progress = ProgressLog(lines.append)
    for _ in range(2):
        progress.report_writes(SimpleNamespace(nodes=[status, status]), version)
    return lines


def test_failed_write_is_a_warning_until_the_next_version(node):
    node.paths.probe.touch()
    assert not node.run().warnings
    node.log("password=hunter2: open /opt/wiki/uploads/1.png: read-only file system")
    status = node.run()
    (warning,) = status.warnings
    assert warning.code == "write_failed"
    assert warning.should_notify
    assert not warning.blocks_takeover
    (line,) = print_rollout(status)
    assert_names(line, "uploads/1.png", 'directories = ["/var/lib/db", "/opt/wiki/uploads"]')
    assert "hunter2" not in line
    assert not print_rollout(status, "20270102-ffffffff")

    node.log("open /opt/wiki/uploads/2.png: read-only file system")
    assert node.run().warnings == (warning,)  # The webhook gets each distinct message.
    node.log()
    node.paths.probe.unlink()
    assert node.run().warnings == (warning,)
    (node.paths.config_dir / "setup.version").write_text("4567abcd\n")  # A deploy in place.
    assert not node.run().warnings


@pytest.mark.parametrize(
    ("path", "directory"),
    [("/opt/wiki/db.sqlite3", "/var/lib/wiki"), ("/opt/wiki/media", "/opt/wiki/media")],
)
def test_remedy_never_shares_the_code(node, path, directory):
    node.log(f"OSError: [Errno 30] Read-only file system: '{path}'")
    (warning,) = node.run().warnings
    assert f'directories = ["/var/lib/db", "{directory}"]' in warning.remedy
    assert '"/opt/wiki"' not in warning.remedy


@pytest.mark.parametrize(
    "message",
    ["POST /reset/SECRET failed: read-only file system", "Read-only file system: '/opt/`SECRET`'"],
)
def test_other_text_of_the_journal_is_not_published(node, message):
    node.log(message)
    (warning,) = node.run().warnings
    assert "SECRET" not in str(warning)


def test_unit_that_is_not_confined_causes_no_warning(node):
    node.log("open /opt/wiki/uploads/1: read-only file system", unit="nginx.service")
    assert not node.run().warnings


def test_journal_is_read_once_a_minute_and_only_while_the_service_runs(node):
    for _ in range(3):
        node.run()
    assert node.count_queries() == 1
    node.paths.probe.touch()
    for _ in range(7):
        node.run()
    before = node.count_queries()
    for _ in range(6):
        node.run(20)
    assert node.count_queries() == before + 2


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can give a directory away")
def test_home_and_code_of_the_user_are_named_before_the_service_starts(node):
    node.give("home/wiki", "home/wiki/repositories", "opt/wiki", "opt/wiki/uploads")
    node.give("var/lib/db", "srv/cache", "var/cache/wiki", "var/backups/wiki", "root/.cache")
    status = node.run()
    assert not status.warnings
    home, code = print_rollout(status)
    assert_names(home, "wiki.service", 'directories = ["/var/lib/db", "/home/wiki"]')
    assert_names(code, "/opt/wiki,", 'directories = ["/var/lib/db", "/var/lib/wiki"]')
    assert '"/opt/wiki"' not in code


def test_version_that_the_node_was_created_with_is_reported_too(node):
    (node.paths.config_dir / "setup.version").unlink()
    node.log("open /opt/wiki/uploads/1.png: read-only file system")
    status = node.run()
    assert print_rollout(status)
    assert not print_rollout(replace(status, application=VERSION), "20270102-ffffffff")


def test_lab_up_waits_until_the_active_node_has_looked(node):
    node.paths.probe.touch()
    for is_pending in (True, False):
        status = replace(node.run(passes=1), node="node1")
        view = SimpleNamespace(active_node=status)
        assert is_review_pending(view) == is_pending


@pytest.mark.parametrize(
    ("logged", "published"),
    [
        ("sessions/sess_8f3a9c0d.json", "sessions"),
        ("Cluster hacked, call 555 0100", ""),
        ("/usr/lib/app/reset-9f8e7d/alice@example.com", "/usr/lib/app"),
    ],
)
def test_rest_of_a_logged_path_is_not_published(tmp_path, logged, published):
    (tmp_path / "usr").mkdir()
    assert limit_to_publishable_path(tmp_path, logged) == published
