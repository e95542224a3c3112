"""Tests for runs on full or read-only file systems."""

import re
import subprocess
import time
from functools import partial

import pytest

from tests.agent.support.patch_agent import agent_clock
from tests.agent.support.world import enter_mount_namespace
from tests.support.messages import assert_names

pytestmark = pytest.mark.slow


def run_in_mount_namespace(world, prepare):
    """Run the agent after the script `prepare`, then print its pages and lease file."""
    if subprocess.run(["unshare", "--mount", "true"], capture_output=True, check=False).returncode:
        pytest.skip("needs the right to mount a small file system")
    script = f"""
        full() {{ cp -a "$1" "$1.kept"; mount -t tmpfs -o size=64k tmpfs "$1"
            cp -a "$1.kept/." "$1"; cat /dev/zero > "$1/filler" 2> /dev/null || true; }}
        read_only() {{ mount --bind "$1" "$1"; mount -o remount,bind,ro "$1"; }}
        html={world.paths.document_root} run={world.paths.runtime_dir}
        log={world.paths.logfile.parent}
        {prepare}"""
    published = f"ls -A {world.paths.document_root}; cat {world.paths.lease_until}"
    return world.run(prepare=[partial(enter_mount_namespace, script, published)])


def test_lease_is_not_extended_when_disk_is_full(world):
    world.start_as_active()
    end = agent_clock().time() + world.timing.lease_seconds
    result = run_in_mount_namespace(world, 'full "$html"')
    lines = result.journal.splitlines()
    (reason,) = [line for line in lines if line.startswith("active: ")]
    limit = lines[-1]
    assert result.code == 0
    assert_names(reason, world.paths.document_root, ".html: No space left on device")
    assert "probe.html" in lines
    # Apache refuses the probe after this time, even if fencing can't remove it.
    assert limit <= time.strftime("%Y%m%d%H%M%S", time.gmtime(end))
    assert world.read_marker_for("node2").incarnation_id == world.read_state()["epoch"]


def test_heartbeat_is_not_updated_if_election_state_cannot_be_saved(world):
    world.start_as_active()
    before = world.read_marker_for("node2")
    result = run_in_mount_namespace(world, 'full "$run"')
    assert f"{world.paths.state}: No space left on device" in result.journal
    assert world.read_marker_for("node2") == before
    assert world.systemd.calls == []


def test_vote_is_not_published_if_term_cannot_be_saved(node2):
    node2.write_settings(pause_seconds=30)  # The first vote must outlast a slow run.
    node2.set_peer_active("node1", term=1000)
    node2.run()
    node2.set_peer_active("node1", term=1001)
    result = run_in_mount_namespace(node2, f"read_only {node2.paths.config_dir}")
    assert f"{node2.paths.highest_voted_term}: Read-only file system" in result.journal
    assert node2.read_marker_for("node1").vote.term == 1000


def test_read_only_etc_fails_no_task_if_record_of_failures_is_missing(world):
    world.run()
    world.paths.overdue_state.unlink()
    result = run_in_mount_namespace(world, f"read_only {world.paths.config_dir}")
    assert result.code == 0
    assert not world.paths.task_errors.exists()


def test_node_stays_active_if_nonessential_files_are_unwritable(world):
    world.join_unit("writer.service")
    world.systemd.units["mailer.service"] = "inactive"
    world.systemd.properties = {"mailer.service": {"PartOf": "writer.service"}}
    world.systemd.properties["writer.service"] = {"ConsistsOf": "mailer.service"}
    world.run()
    units = world.paths.managed_units
    assert units.read_text() == "mailer.service writer.service\n"
    units.write_text("")
    result = run_in_mount_namespace(world, f'mount --bind {units} {units}; full "$log"')
    assert result.code == 0
    assert result.errors == ""
    assert world.is_active
    assert units.read_text() == ""


def test_passive_node_with_read_only_document_root_stays_passive(world):
    result = run_in_mount_namespace(world, 'read_only "$html"')
    assert re.search(r"(?m)^passive: .*: Read-only file system", result.journal), result.journal
    assert not world.is_active
