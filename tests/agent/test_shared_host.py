"""Tests for runs on a host with other users and applications."""

import contextlib
import fcntl
import json
import os
from functools import partial

import pytest

from agent.protocol.rank import Tier
from agent.util.paths import Paths
from tests.agent.support.world import KEY


def plant(kind, path, target):
    """Replace `path` with a pipe, a symlink or a directory."""
    path.unlink(missing_ok=True)
    if kind == "a pipe":
        os.mkfifo(path)
    elif kind == "a link":
        path.symlink_to(target)
    else:
        path.mkdir()
        (path / "kept").write_text("somebody's")


@pytest.mark.parametrize("kind", ["a pipe", "a link", "a folder"])
def test_agent_replaces_fifos_links_and_directories_at_its_output_paths(world, kind):
    names = ["node2.html", "status.json", "metrics", "history.jsonl", ".probe.html"]
    names += [f".{name}.tmp" for name in names]
    names += ["probe.html"]
    for name in names:
        plant(kind, world.paths.document_root / name, world.paths.cluster_key)
    world.paths.logfile.parent.mkdir(parents=True)
    plant(kind, world.paths.logfile, world.paths.cluster_key)
    result = world.run()
    pages = {path.name: path for path in world.paths.document_root.iterdir()}
    assert result.code == 0
    assert result.journal.startswith(world.format_role_line())
    assert world.is_active
    assert world.paths.cluster_key.read_text() == KEY
    ours = {"node2.html", "node3.html", "status.json", "metrics", "history.jsonl", "probe.html"}
    assert all(pages[name].is_file() and not pages[name].is_symlink() for name in ours)
    assert str(world.paths.logfile) in result.errors.splitlines()[0]
    assert "Local node name: node1" in result.errors
    aside = sorted(path for name, path in pages.items() if name not in ours)
    kept = names if kind == "a folder" else []
    assert [(path / "kept").read_text() for path in aside] == ["somebody's"] * len(kept)


def test_agent_restores_its_pages_without_failover_if_web_root_is_wiped(world):
    world.run()
    history = world.paths.history.read_text()
    deployments = iter([*world.paths.document_root.iterdir()])
    world.before_each_response("node2", lambda: [path.unlink() for path in deployments])
    result = world.run()
    assert result.code == 0
    assert result.journal == ""
    assert world.is_active
    assert {path.name for path in world.paths.document_root.iterdir()} == {
        "node2.html",
        "node3.html",
        "probe.html",
        "status.json",
        "metrics",
        "history.jsonl",
    }
    assert world.read_state()["failures"] == 0
    assert world.read_marker_for("node2").relinquished_ms == 0
    assert world.paths.history.read_text() == history
    assert len(world.systemd.keepers) == 1
    assert world.paths.history_page.read_text() == history


@pytest.mark.slow
def test_unprivileged_user_cannot_block_agent_with_file_locks(world):
    if os.geteuid() != 0:
        pytest.skip("needs root, to be somebody else")
    world.run()
    files = sorted(world.paths.runtime_dir.iterdir())
    opened = []
    for directory in (world.paths.runtime_dir, *world.paths.runtime_dir.parents):
        if not directory.stat().st_mode & 0o001:
            directory.chmod(directory.stat().st_mode | 0o011)
    os.seteuid(65534)
    try:
        for path in files:
            with contextlib.suppress(PermissionError):
                opened.append(os.open(path, os.O_RDONLY))
                fcntl.flock(opened[-1], fcntl.LOCK_EX | fcntl.LOCK_NB)
    finally:
        os.seteuid(0)
    assert opened
    assert world.run().code == 0
    for each in opened:
        os.close(each)


def test_agent_web_pages_and_lease_file_are_world_readable_despite_umask(world):
    world.run(prepare=[partial(os.umask, 0o077)])
    paths = world.paths
    for path in (paths.probe, paths.status, paths.document_root / "node2.html", paths.lease_until):
        assert path.stat().st_mode & 0o777 == 0o644, path


def test_heartbeats_and_health_probe_are_fetched_from_configured_port(world):
    for name, entry in world.nodes.items():
        bare = {kind: entry[kind].partition(":")[0] for kind in ("private_ip", "public_ip")}
        world.nodes[name] = entry | bare
    world.paths.nodes_info.write_text(json.dumps(world.nodes))
    world.serve_identity("node1")
    world.write_settings(cluster_port=world.cloud.port)
    world.run()
    assert world.is_active
    assert world.read_status()["probe_expires"] is True


def test_dedicated_apache_leaves_default_document_root_untouched(world):
    default_root = world.paths.document_root
    theirs = ("index.html", "probe.html", ".probe.html", "node2.html", "status.json", "metrics")
    for name in theirs:
        (default_root / name).write_text("an application's")
    (world.root / "etc/apache2-bootstrap").mkdir()
    world.paths = Paths(str(world.root))
    world.paths.document_root.mkdir()
    world.run()
    assert world.is_active
    assert world.read_status()["role"] == "active"
    world.run("bootup")
    assert [path.name for path in world.paths.document_root.iterdir()] == ["history.jsonl"]
    assert {path.name: path.read_text() for path in default_root.iterdir()} == dict.fromkeys(
        theirs, "an application's"
    )


@pytest.mark.slow
def test_node_stays_passive_until_application_is_installed(world):
    etc = world.paths.config_dir
    (etc / "setup.sha256").write_text(f"{'0' * 64}  setup.sh\n")
    # An older format.
    (etc / "setup.failed").write_text("curl: token=secret failed (exit code 3)\n")
    result = world.run()
    assert not world.is_active
    assert world.read_codes("setup") == ["setup_unfinished"]
    pages = [path.read_text() for path in world.paths.document_root.iterdir()]
    assert "secret" not in f"{pages}{result}"  # This covers the log too.
    (etc / "setup.failed").write_text("setup.sh failed (exit code 1)\n")
    result = world.run()
    assert not world.is_active
    assert world.read_status()["setup"] == "setup.sh failed (exit code 1)"
    assert world.read_codes() == ["leaves_role", "not_set_up", "setup_failed"]
    assert result.journal == world.format_role_line()
    published = world.read_marker_for("node2")
    assert published.rank.tier == Tier.UNFIT
    assert published.is_candidate is False
    (etc / "setup.done").touch()
    world.run()
    assert world.is_active
    assert world.read_status()["setup"] == ""
