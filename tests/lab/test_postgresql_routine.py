"""The manual's partial restores spare PostgreSQL, and `status` notices an instance on one node."""

import os
import pty
import subprocess
import sys

import pytest

from tests.lab.support.cluster import CHECKOUT
from tests.lab.support.disk_lab import SLOW_SECONDS, run_script, wait_until_covered
from tests.lab.support.example_pages import (
    create_example_lab,
    read_blocks,
    run_block,
)
from tests.lab.support.local_changes import assert_no_local_changes
from tests.lab.support.marks import with_no_lab
from tests.lab.support.service_lab import run_slow_command
from tests.support.messages import assert_names

pytestmark = pytest.mark.long

FILL = "CREATE TABLE customer AS SELECT generate_series(1, 1000)"


def run_sql(lab, statement, database="app"):
    return lab.shell("node1", "su", "-", "postgres", "-c", f"psql -Atc '{statement}' {database}")


def log_in(node):
    """Open an interactive shell on a node, leave it at once, and return its error output."""
    controller, terminal = pty.openpty()
    try:
        os.write(controller, b"exit\n")
        command = [sys.executable, "-m", "deploy", "shell", node]
        streams = {"stdin": terminal, "stdout": terminal, "stderr": subprocess.PIPE}
        return subprocess.run(command, cwd=CHECKOUT, timeout=60, check=True, **streams).stderr
    finally:
        os.close(controller)
        os.close(terminal)


def restore_one_table(lab):
    """Follow the page with the lab as both clusters. The table is lost between the two commands."""
    (block,) = read_blocks("Restore one table")
    dump, load = block.replace("NAME", "lab").split("&&\n")
    run_block(dump)
    run_block(f"! {load}")
    run_sql(lab, "DROP TABLE customer")
    run_block(load)
    assert run_sql(lab, "SELECT count(*) FROM customer") == "1000\n"


@with_no_lab
def test_partial_restores_work_and_an_instance_on_one_node_is_noticed(tmp_path, monkeypatch):
    with create_example_lab("postgresql", tmp_path, monkeypatch).run() as lab:
        wait_until_covered(lab, "/var/lib/postgresql", "node2")
        assert b"are empty" in log_in("node2")
        assert b"are empty" not in log_in("node1")

        run_sql(lab, "CREATE DATABASE app", "postgres")
        run_sql(lab, FILL)
        restore_one_table(lab)
        assert_no_local_changes()

        run_script(lab, "node1", "pg_createcluster --start 17 second; systemctl daemon-reload")

        def is_reported():
            status = lab.fetch_status("node1")
            is_listed = "postgresql@17-second.service" in status.get("units", ())
            return is_listed and not status["outage"]

        lab.wait_for("the new instance runs as a primary unit", is_reported, SLOW_SECONDS)
        assert_names(run_slow_command("status"), "17-second", "drain node2", "drain node3")
