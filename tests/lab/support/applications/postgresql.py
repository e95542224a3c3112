"""A client for the PostgreSQL example. It runs a node's psql, with one connection per write."""

import re
import subprocess
from pathlib import Path

from deploy.lab import LAB_STATE_DIR, LOAD_BALANCER_IP
from deploy.lab.lab_record import require_lab
from deploy.lab.node import build_exec_command
from tests.lab.support.applications import run
from tests.lab.support.example_pages import read_blocks, run_block

EXTENSION_PACKAGE = "postgresql-17-pgvector"
CREATE_WRITER_SQL = """
CREATE ROLE writer LOGIN PASSWORD 'sesame';
CREATE TABLE number (number INTEGER);
GRANT ALL ON number TO writer;
"""
DUMP = "CREATE TABLE customer AS SELECT generate_series(1, 1000); GRANT ALL ON customer TO writer;"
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
    """Check the example's settings, the README's command that loads a dump, and the log."""
    assert run_sql(LOAD_BALANCER_IP, "SHOW recovery_init_sync_method", 20).strip() == "syncfs"
    cluster.wait_for("node1 active", cluster.try_fail_back)
    Path("dump.sql").write_text(DUMP)
    (load_dump,) = read_blocks("Bring a database")
    run_block(load_dump)
    assert run_sql(LOAD_BALANCER_IP, "SELECT count(*) FROM customer", 20).strip() == "1000"
    # The service check runs as root. The server may refuse it only while it starts or stops.
    log = cluster.shell("node1", "sh", "-c", "cat /var/log/postgresql/*.log")
    complaints = re.findall("root@root (?!.*the database system is)(?:FATAL|LOG).*", log)
    assert not complaints, f"PostgreSQL logs the service check: {complaints[0]}"


def read(address):
    return {int(arg) for arg in run_sql(address, "SELECT number FROM number", 20).split()}
