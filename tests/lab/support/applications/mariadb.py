"""A client for the MariaDB example. It runs Debian's `mariadb`, with one connection per write."""

import subprocess
import time
from pathlib import Path

import pytest

from deploy.lab import LAB_STATE_DIR, LOAD_BALANCER_IP
from tests.lab.support.applications import run

READ_RETRY_SECONDS = 15
CREATE_TABLE_SQL = "CREATE TABLE IF NOT EXISTS number (number INTEGER)"
CLIENT_COMMAND = ("chroot", str(LAB_STATE_DIR / "containers/node3/root"), "mariadb")
# Without --rbind, the new mount shows the node's own files, even where the shared disk hides them.
CHECK_LOCAL_DIRECTORY_SCRIPT = """
mount --bind /var/lib /mnt
test -d /mnt/mysql/mysql
test ! -e /mnt/mysql/app
"""


def run_sql(address, statement, seconds=2, password=None):
    """Run a statement as the user `app`, and return the output."""
    password = password or Path("db-password").read_text(encoding="utf-8").rstrip("\n")
    options = [f"--host={address}", "--user=app", f"--password={password}"]
    options.append(f"--connect-timeout={max(2, seconds // 2)}")
    command = [*CLIENT_COMMAND, *options, "--skip-column-names", "app"]
    return run(command, statement, seconds)


def write(address, number):
    run_sql(address, f"{CREATE_TABLE_SQL}; INSERT INTO number VALUES ({number})")  # noqa: S608


def check(cluster):
    """Check that the password is required, and that no node has the data on its own disk."""
    with pytest.raises(subprocess.CalledProcessError) as refusal:
        run_sql(LOAD_BALANCER_IP, "SELECT 1", 20, password="wrong")  # noqa: S106
    assert "Access denied" in refusal.value.stderr
    cluster.wait_for("node1 active", cluster.try_fail_back)
    cluster.shell("node1", "test", "-d", "/srv/active/cluster-directories/var-lib-mysql/app")
    for name in cluster.nodes:
        cluster.shell(name, "unshare", "--mount", "sh", "-euxc", CHECK_LOCAL_DIRECTORY_SCRIPT)


def read(address):
    """Return all numbers. After a move, the load balancer may briefly still use the old node."""
    deadline = time.monotonic() + READ_RETRY_SECONDS
    while True:
        try:
            return {int(row) for row in run_sql(address, "SELECT number FROM number", 20).split()}
        except subprocess.CalledProcessError as error:
            print(error.stderr, end="", flush=True)
            assert "Can't connect" in error.stderr
            assert time.monotonic() < deadline
            time.sleep(1)
