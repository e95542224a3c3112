"""A client for the PostgreSQL example. It runs a node's psql, with one connection per write."""

import subprocess

import pytest

from deploy.lab import LAB_STATE_DIR, LOAD_BALANCER_IP
from deploy.lab.disk import SHARED_DIR
from deploy.lab.node import build_exec_command
from deploy.lab.state import require_lab
from tests.lab.support.applications import run

CREATE_WRITER_SQL = """
CREATE ROLE writer LOGIN PASSWORD 'sesame';
CREATE TABLE number (number INTEGER);
GRANT ALL ON number TO writer;
"""
PSQL = 'exec /usr/lib/postgresql/*/bin/psql --no-psqlrc --tuples-only --command "$1" "$2"'


def run_sql(address, statement, seconds=2):
    """Run a statement as the user `writer`, and return the output."""
    url = f"postgresql://writer:sesame@{address}/postgres?connect_timeout=2"
    root = LAB_STATE_DIR / "containers/node3/root"
    return run(["chroot", str(root), "sh", "-c", PSQL, "sh", statement, url], seconds=seconds)


def write(address, number):
    try:
        run_sql(address, f"INSERT INTO number VALUES ({number})")  # noqa: S608
    except subprocess.CalledProcessError as error:
        if "authentication failed" in error.stderr:  # The user does not exist yet.
            psql = ["runuser", "-u", "postgres", "--", "psql"]
            run(
                build_exec_command(require_lab().get_node("node1"), psql),
                CREATE_WRITER_SQL,
                seconds=2,
            )
        raise


def check(cluster):
    """Check that the health check notices a wrong data version, and that upgrade.sh works."""
    assert run_sql(LOAD_BALANCER_IP, "SHOW recovery_init_sync_method", 20).strip() == "syncfs"
    version = SHARED_DIR / "postgresql/data/PG_VERSION"
    installed = version.read_text().strip()
    health = "/etc/bootstrap/health.d/postgresql.sh"
    cluster.shell("node2", health)
    version.write_text("99\n")
    with pytest.raises(AssertionError):
        cluster.shell("node2", health)
    version.write_text(f"{installed}\n")
    cluster.shell("node1", "sh", "/etc/bootstrap/setup/upgrade.sh", installed)  # no other exists
    assert (SHARED_DIR / f"postgresql/data.before-{installed}").exists()


def read(address):
    return {int(arg) for arg in run_sql(address, "SELECT number FROM number", 20).split()}
