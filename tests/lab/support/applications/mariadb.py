"""A client for the MariaDB example. It runs a node's `mariadb`, with one connection per write."""

import subprocess
import time

import pytest

from deploy.lab import LAB_STATE_DIR, LOAD_BALANCER_IP
from deploy.lab.disk import SHARED_DIR
from tests.lab.support.applications import run

MIN_CHANGES = 5  # The test crashes the active node this often, and moves the role back as often.
READ_RETRY_SECONDS = 15
CREATE_TABLE_SQL = "CREATE TABLE IF NOT EXISTS number (number INTEGER)"


def run_sql(address, statement, seconds=2, password=None):
    """Run a statement as the user `app`, and return the output."""
    root = LAB_STATE_DIR / "containers/node3/root"
    password = password or (root / "etc/credstore/db-password").read_text().rstrip("\n")
    options = [f"--host={address}", "--user=app", f"--password={password}", "--connect-timeout=2"]
    command = ["chroot", str(root), "mariadb", *options, "--skip-column-names", "app"]
    return run(command, statement, seconds)


def write(address, number):
    run_sql(address, f"{CREATE_TABLE_SQL}; INSERT INTO number VALUES ({number})")  # noqa: S608


def check(cluster):
    """Check that the password is required, and that no node has the data on its own disk."""
    with pytest.raises(subprocess.CalledProcessError) as refusal:
        run_sql(LOAD_BALANCER_IP, "SELECT 1", 20, password="wrong")  # noqa: S106
    assert "Access denied" in refusal.value.stderr
    assert (SHARED_DIR / "cluster-directories/var-lib-mysql/app").is_dir()
    for name in cluster.nodes:
        assert (cluster.get_root(name) / "var/lib/mysql/mysql").is_dir()
        assert not (cluster.get_root(name) / "var/lib/mysql/app").exists()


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
