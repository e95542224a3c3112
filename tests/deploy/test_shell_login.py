"""An interactive `shell` says whether the node hides the shared directories, and always logs in."""

import os
import pty
import subprocess
import sys

import pytest

from agent.directories.mounts import EMPTY_TMPFS_SOURCE
from tests.deploy.support import fake_nodes

cluster = fake_nodes.cluster

ROOT_MOUNT = "20 1 8:1 / / rw - ext4 /dev/sda1 rw\n"
COVER = f"80 20 0:41 / /var/lib/mysql ro shared:7 - tmpfs {EMPTY_TMPFS_SOURCE} ro,size=4k,mode=0\n"
DISK = "90 20 8:16 / /srv/active rw shared:9 - ext4 /dev/sdb rw\n"
FAKE_SSH = """
echo login >> "$NODE_DIR/logins"
while [ $# -gt 1 ]; do shift; done
exec sh -c "$(printf %s "$1" | sed "s|/proc/self|$NODE_DIR|")"
"""


@pytest.mark.parametrize(
    ("mounts", "notices"),
    [(ROOT_MOUNT + COVER, 1), (ROOT_MOUNT + COVER + DISK, 0), (ROOT_MOUNT, 0), (None, 0)],
    ids=["passive", "active", "no shared directory", "unreadable"],
)
def test_only_a_passive_node_says_that_the_directories_are_empty(
    cluster, fake_program, tmp_path, mounts, notices
):
    if mounts:
        (tmp_path / "mountinfo").write_text(mounts)
    fake_program("ssh", FAKE_SSH)
    fake_program("id", "echo 0")
    fake_program("bash", 'echo "bash $*" >&2; exit 7')
    controller, terminal = pty.openpty()
    try:
        result = subprocess.run(
            [sys.executable, "-m", "deploy", "shell", "node2", f"--cluster={cluster.state}"],
            stdin=terminal,
            stdout=terminal,
            stderr=subprocess.PIPE,
            env=os.environ | {"NODE_DIR": str(tmp_path)},
            text=True,
            check=False,
        )
    finally:
        os.close(controller)
        os.close(terminal)
    *lines, last_line = result.stderr.splitlines()
    assert (result.returncode, last_line) == (7, "bash --login")
    assert ["are empty" in line for line in lines] == [True] * notices
    assert (tmp_path / "logins").read_text() == "login\n"
