"""Tests for a node that replaces a failed first application version without an active node.

tests/protocol/test_rollout_first_version.py covers whole clusters.
"""

import os
import time
from functools import partial

import pytest

from agent.protocol.rollout import UNPROVEN_VERSION
from agent.version.rollout.start_setup import SETUP_GRACE_SECONDS
from deploy.release.signing import encrypt_text
from tests.agent.support.world import kill_at_step
from tests.agent.test_application_update import NEW, OLD, STEP, list_setup_starts

pytestmark = pytest.mark.slow

FIRST, CORRECTED = "1 0a0a0a0a", "2 0b0b0b0b"


@pytest.fixture
def world(open_node):
    """Return node3 of a new cluster without an active node, after its first setup has failed."""
    node = open_node(me="node3")
    node.polls_slowly = True
    node.paths.setup_checksums.write_text(f"{OLD}\n")
    (node.paths.config_dir / "setup.failed").write_text("setup.sh failed (exit code 1)\n")
    return node


def publish(world, version, files, key=None, **changes):
    """Make the node adopt a release whose application has these files."""
    secret = encrypt_text(f"# salt\n{files}", key or world.paths.cluster_key)
    application = {"version": version, "files": secret}
    world.adopt_release(world.make_release(application=application, **changes))
    world.install_all_files()


def run_and_read_selected_files(world):
    """Run the agent a few times, and return the file list that setup.sh has by then."""
    for _ in range(3):
        assert world.run().code == 0
    return world.paths.setup_checksums.read_text().strip()


@pytest.mark.parametrize("knows_first_version", [True, False])
def test_node_installs_corrected_version_if_no_node_has_been_active(world, knows_first_version):
    if knows_first_version:
        publish(world, FIRST, OLD)
        assert run_and_read_selected_files(world) == OLD
        assert list_setup_starts(world) == []
    publish(world, CORRECTED, NEW)
    assert run_and_read_selected_files(world) == NEW
    assert list_setup_starts(world)
    assert not (world.paths.config_dir / "setup.failed").exists()
    assert world.read_codes("application_due") == ["application_set_up", "setup_unfinished"]


@pytest.mark.parametrize(
    "hold", [{"drained": ["node3"]}, {"maintenance_until": 4_000_000_000}], ids=str
)
def test_corrected_version_waits_for_end_of_drain_or_maintenance(world, hold):
    publish(world, CORRECTED, NEW, **hold)
    assert run_and_read_selected_files(world) == OLD
    publish(world, CORRECTED, NEW)
    assert run_and_read_selected_files(world) == NEW


def test_node_waits_for_its_turn_if_a_peer_is_active(world):
    world.set_peer_active("node1")  # Like an old agent, it sends no rollout step.
    publish(world, CORRECTED, NEW)
    assert run_and_read_selected_files(world) == OLD


def test_node_waits_for_its_turn_if_a_rollout_has_begun(world):
    world.set_peer_voting("node1", rollout_step=STEP._replace(node="node2"))
    publish(world, CORRECTED, NEW)
    assert run_and_read_selected_files(world) == OLD


def test_node_keeps_first_version_if_its_setup_has_succeeded(world):
    (world.paths.config_dir / "setup.done").touch()
    publish(world, CORRECTED, NEW)
    assert run_and_read_selected_files(world) == OLD


def test_running_first_setup_is_replaced_only_if_it_hangs(world):
    running_flag = world.paths.config_dir / "setup.tries"
    running_flag.touch()
    publish(world, CORRECTED, NEW)
    assert run_and_read_selected_files(world) == OLD
    assert world.read_marker_for("node1").proven_version != UNPROVEN_VERSION
    long_ago = time.time() - SETUP_GRACE_SECONDS - 60
    os.utime(running_flag, (long_ago, long_ago))
    assert run_and_read_selected_files(world) == NEW


def test_node_keeps_first_version_if_it_cannot_decrypt_the_corrected_one(world, tmp_path):
    key = tmp_path / "key"
    key.write_text("7f" * 32)
    publish(world, CORRECTED, NEW, key)
    assert run_and_read_selected_files(world) == OLD


def test_installation_of_corrected_version_resumes_after_agent_is_killed(world):
    etc = world.paths.config_dir
    publish(world, FIRST, OLD)
    run_and_read_selected_files(world)
    before = world.paths.application_state.read_text()
    publish(world, CORRECTED, NEW)
    prefixes = f"{etc}/setup", f"{etc}/.setup", f"{etc}/.application"
    for step in range(30):
        world.paths.application_state.write_text(before)
        world.paths.setup_checksums.write_text(f"{OLD}\n")
        (etc / "setup.failed").write_text("setup.sh failed (exit code 1)\n")
        world.systemd.calls.clear()
        was_killed = world.run(prepare=[partial(kill_at_step, step, *prefixes)]).code != 0
        assert world.run().code == 0
        assert list_setup_starts(world), step
        assert world.paths.setup_checksums.read_text() == f"{NEW}\n"
        if not was_killed:
            break
    assert 5 < step < 29
