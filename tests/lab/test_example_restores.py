"""The database examples' pages restore a database that is too damaged to start on any node."""

import re
import subprocess
import time
from contextlib import suppress

import pytest

from deploy.lab import LOAD_BALANCER_IP
from tests.lab.support.applications import mariadb, postgresql
from tests.lab.support.disk_lab import SLOW_SECONDS, run_script, succeeds, wait_until_active
from tests.lab.support.example_pages import create_example_lab, read_blocks, run_block, stop_service
from tests.lab.support.marks import with_no_lab

pytestmark = pytest.mark.long

ROWS = set(range(1, 2001))
LATER_ROW = 9999
CLIENTS = {"mariadb": mariadb, "postgresql": postgresql}
UNITS = {"mariadb": "mariadb", "postgresql": "postgresql@17-main"}
VITAL_FILES = {
    "mariadb": "/var/lib/mysql/ibdata1",
    "postgresql": "/var/lib/postgresql/17/main/global/pg_control",
}
DAMAGE = "This file is damaged."


def insert_rows(lab, client, numbers):
    """Store the numbers through the load balancer, once the database accepts a client."""

    def has_written():
        with suppress(subprocess.SubprocessError):
            client.write(LOAD_BALANCER_IP, min(numbers))
            return True
        return False

    lab.wait_for("a first row", has_written, SLOW_SECONDS)
    values = ", ".join(f"({number})" for number in numbers)
    client.run_sql(LOAD_BALANCER_IP, f"INSERT INTO number VALUES {values}", 20)  # noqa: S608


def damage_database(lab, name):
    """Kill the database and overwrite a vital file. Wait until another node has failed to start."""
    unit = UNITS[name]
    active = lab.wait_until_active(*lab.nodes)
    damaged_at = int(time.time())
    run_script(
        lab,
        active,
        f"systemctl kill --signal=STOP {unit}; echo {DAMAGE} > {VITAL_FILES[name]};"
        f" systemctl kill --signal=KILL {unit}",
    )
    search = f"journalctl --unit {unit} --since @{damaged_at} | grep -q 'Failed to start'"

    def has_failed_elsewhere():
        return any(succeeds(lab, node, search) for node in lab.nodes if node != active)

    lab.wait_for("a failed start on another node", has_failed_elsewhere, SLOW_SECONDS)


def restore_backup(lab, *, is_dump):
    """Follow the page's steps, and assert that they keep the damaged data."""
    stop, move_aside, unpack, start_empty_server, load_dump, start = read_blocks("Restore a backup")
    node = stop_service(stop)
    output = run_block(move_aside, node)
    if is_dump:
        run_block(start_empty_server, node)
        assert not succeeds(lab, node, "ss -Hltn | grep -E ':(3306|5432) '"), "clients can connect"
        run_block(load_dump, node)
    else:
        run_block(unpack, node)
    aside = re.search(r"/\S+/damaged-\w+", output)[0]
    assert succeeds(lab, node, f"grep -rqF '{DAMAGE}' {aside}")
    run_block(start)


@with_no_lab
@pytest.mark.sample(None)
@pytest.mark.parametrize("name", CLIENTS)
def test_damaged_database_is_restored_from_files_and_from_dump(name, tmp_path, monkeypatch):
    client = CLIENTS[name]
    with create_example_lab(name, tmp_path, monkeypatch).run() as lab:
        insert_rows(lab, client, ROWS)
        (dump,) = read_blocks("Make a dump")
        run_block(dump)
        stop, copy_files, start = read_blocks("Copy the data files")
        node = stop_service(stop)
        run_block(copy_files, node)
        # On a passive node, the command must fail and leave the good archive for the restore below.
        run_block(f"! {{ {copy_files} }}", min(lab.nodes.keys() - {node}))
        run_block(start)

        for is_dump in (False, True):
            insert_rows(lab, client, {LATER_ROW})
            damage_database(lab, name)
            restore_backup(lab, is_dump=is_dump)
            assert client.read(LOAD_BALANCER_IP) == ROWS

        standby = min(lab.nodes.keys() - lab.get_active_nodes())
        run_block(f"active-passive switchover --to {standby}")
        wait_until_active(lab, standby)
        assert client.read(LOAD_BALANCER_IP) == ROWS
