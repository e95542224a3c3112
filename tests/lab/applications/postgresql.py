"""psql of a node, run on this machine: each write is a connection of its own."""

import subprocess

import pytest

from deploy.lab import LAB_STATE_DIR, LOAD_BALANCER_IP
from deploy.lab.disk import SHARED_DIR
from deploy.lab.node import build_exec_command
from deploy.lab.state import require_lab
from tests.lab.applications import run

WRITER = """
CREATE ROLE writer LOGIN PASSWORD 'sesame';
CREATE TABLE number (number INTEGER);
GRANT ALL ON number TO writer;
"""
PSQL = 'exec /usr/lib/postgresql/*/bin/psql --no-psqlrc --tuples-only --command "$1" "$2"'


def ask(address, statement, seconds=2):
    """What the database answers to its writer."""
    url = f"postgresql://writer:sesame@{address}/postgres?connect_timeout=2"
    root = LAB_STATE_DIR / "containers/node3/root"
    return run(["chroot", str(root), "sh", "-c", PSQL, "sh", statement, url], seconds=seconds)


def write(address, number):
    try:
        ask(address, f"INSERT INTO number VALUES ({number})")  # noqa: S608
    except subprocess.CalledProcessError as error:
        if "authentication failed" in error.stderr:  # the operator has yet to make the user
            psql = ["runuser", "-u", "postgres", "--", "psql"]
            run(build_exec_command(require_lab().get_node("node1"), psql), WRITER, seconds=2)
        raise


def check(cluster):
    """It runs the version that the data has, and `upgrade.sh` takes the data to another one."""
    assert ask(LOAD_BALANCER_IP, "SHOW recovery_init_sync_method", 20).strip() == "syncfs"
    version = SHARED_DIR / "postgresql/data/PG_VERSION"
    known = version.read_text().strip()
    health = "/etc/bootstrap/health.d/postgresql.sh"
    cluster.shell("node2", health)
    version.write_text("99\n")
    with pytest.raises(AssertionError):
        cluster.shell("node2", health)
    version.write_text(f"{known}\n")
    cluster.shell("node1", "sh", "/etc/bootstrap/setup/upgrade.sh", known)  # the only one there is
    assert (SHARED_DIR / f"postgresql/data.before-{known}").exists()


def read(address):
    return {int(word) for word in ask(address, "SELECT number FROM number", 20).split()}
