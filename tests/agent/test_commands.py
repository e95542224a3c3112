"""Tests for the agent's command line: `--dry-run`, `bootup`, `leave` and usage."""

import os
import re

import pytest

from agent.util.lock import acquire_agent_lock
from tests.agent.support.world import INSTANCE
from tests.support.http_server import Page
from tests.support.messages import assert_names


@pytest.mark.parametrize("role", ["active", "new"])
def test_dry_run_prints_vote_and_changes_no_files(world, role):
    if role == "active":
        world.run()
    before = world.snapshot_files()
    result = world.run("--dry-run")
    assert result.code == 0
    assert result.errors == ""
    assert world.snapshot_files() == before
    assert ("can see each other" in result.journal) == (role == "active")
    vote = re.search(r"node1 .* \d s", result.journal.splitlines()[-1])
    assert bool(vote) == (role == "active")


def test_dry_run_needs_instance_metadata_unless_vm_identity_is_cached(world):
    world.serve_metadata(INSTANCE, Page("", 500))
    before = world.snapshot_files()
    result = world.run("--dry-run")
    assert result.code == 2
    assert world.snapshot_files() == before
    assert_names(result.errors, "loader.py: ", 500)
    world.start_as_active()
    result = world.run("--dry-run")
    assert result.code == 0
    assert result.errors == ""
    assert "set as active" in result.journal


def test_boot_cleanup_removes_agent_pages_but_keeps_other_web_content(world):
    world.run()
    html = world.paths.document_root
    gone = html / "node9.html"  # This node has left the cluster.
    gone.write_text((html / "node2.html").read_text())
    world.paths.staged_probe.touch()
    theirs = {"index.html": "front", "about.html": "us", "nodes.html": "all", "app.js": "1"}
    for name, text in theirs.items():
        (html / name).write_text(text)
    (html / "manual.html").mkdir()
    (html / "lost.html").symlink_to("nowhere")
    os.mkfifo(html / "pipe.html")
    result = world.run("bootup")
    assert result.code == 0
    assert result.journal == ""
    others = {"manual.html", "lost.html", "pipe.html", "history.jsonl"}
    assert {path.name for path in html.iterdir()} == {*theirs, *others}
    assert {name: (html / name).read_text() for name in theirs} == theirs
    assert world.paths.lease_until.read_text() == ""  # Apache refuses the probe with a 403.


def test_running_boot_cleanup_manually_keeps_election_state(world):
    world.start_as_active()
    before = world.read_state()
    world.run("bootup")
    assert world.read_state() == before
    assert not world.paths.boot_timestamp.exists()


def test_shutdown_hands_over_active_role(world):
    world.start_as_active()

    def page(_):
        released = world.read_marker_for("node2").relinquished_ms > 0
        return Page(
            world.sign_marker(world.make_marker("node2", is_candidate=True, is_active=released))
        )

    world.serve_marker("node2", page)
    world.paths.leaving_flag.touch()
    result = world.run()
    assert result.code == 0
    assert not world.is_active
    assert world.read_status()["role"] == "passive"
    assert world.read_codes() == ["leaves_role", "leaving"]
    assert result.journal == world.format_role_line()
    assert result.seconds < 1.5 * world.period


def test_second_agent_process_refuses_to_run(world):
    world.start_as_active()
    with acquire_agent_lock(world.paths, 0):
        before = world.paths.state.read_text()
        result = world.run()
        assert world.run("--dry-run").code == 0
    assert result.code == 2
    assert world.is_active
    assert "`loader.py --dry-run`" in result.journal
    assert world.paths.state.read_text() == before


@pytest.mark.parametrize("argv", [["fly"], ["install", "now"], ["--help"]])
def test_help_and_unknown_arguments_print_usage(world, argv):
    result = world.run(*argv)
    published = result.journal if argv == ["--help"] else result.errors
    assert "loader.py --dry-run" in published
    assert result.code == (0 if argv == ["--help"] else 2)
    assert world.read_log() == []
