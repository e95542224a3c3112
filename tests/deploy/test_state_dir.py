"""Test the permissions, concurrent use and removal of a cluster's state directory."""

import os
import stat
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from deploy.state_dir import StateDir
from tests.deploy.support.cli import CHECKOUT
from tests.deploy.support.user_data import NODES

pytestmark = pytest.mark.slow

KILLED_WRITER = """
import os, signal, sys
from pathlib import Path
from deploy.util.files import stage_file
with stage_file(Path(sys.argv[1]), b"half", mode=0o600, directory_mode=0o700):
    os.kill(os.getpid(), signal.SIGKILL)
"""


def test_removing_state_dir_deletes_leftover_temp_files(tmp_path):
    state = StateDir(tmp_path / "clusters" / "one")
    command = [sys.executable, "-c", KILLED_WRITER, str(state.key_file)]
    killed = subprocess.run(command, cwd=CHECKOUT, check=False)
    assert killed.returncode == -9
    [left] = state.path.iterdir()
    assert stat.S_IMODE(left.stat().st_mode) == 0o600
    with state.lock():
        state.write_cluster_files(NODES, {})
        state.ensure_key()
        state.remove()
    assert not state.path.exists()


def test_concurrent_key_creation_yields_one_key(tmp_path):
    """This must hold without a lock, because some network file systems ignore locks."""
    for attempt in range(5):
        state = StateDir(tmp_path / str(attempt))
        barrier = threading.Barrier(8, timeout=30)

        def key(_, state=state, barrier=barrier):
            barrier.wait()
            return state.ensure_key()

        with ThreadPoolExecutor(8) as pool:
            assert len(set(pool.map(key, range(8)))) == 1


def test_state_dir_and_key_are_private_to_owner(tmp_path):
    before = os.umask(0)
    try:
        state = StateDir(tmp_path / "clusters" / "one")
        state.write_cluster_files(NODES, {})
        state.ensure_key()
    finally:
        os.umask(before)
    assert stat.S_IMODE(state.path.stat().st_mode) == 0o700
    assert stat.S_IMODE(state.key_file.stat().st_mode) == 0o600
    assert len(list(state.path.iterdir())) == 4
