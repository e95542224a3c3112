"""The shop's page restores its database from a dump, even if a node is lost halfway."""

import re
import time
from contextlib import suppress
from pathlib import Path

import pytest

from deploy.lab import LAB_STATE_DIR, LOAD_BALANCER_IP
from tests.lab.support.applications import shop
from tests.lab.support.cluster import CHECKOUT
from tests.lab.support.disk_lab import SLOW_SECONDS, run_script, succeeds
from tests.lab.support.example_pages import create_example_lab, read_blocks, run_block, stop_service
from tests.lab.support.marks import with_no_lab
from tests.lab.support.service_lab import run_slow_command, start_command
from tests.lab.support.slow_recovery import DATA_DIR, INSTANCE, run_sql

pytestmark = pytest.mark.long

ORDERS = set(range(1, 5001))
BAD_MIGRATION = "TRUNCATE orders; CREATE TABLE items (number BIGINT REFERENCES orders)"
PAUSE_AFTER_ORDERS = r"sed -i '/^\\\.$/a SELECT pg_sleep(600);' /var/lib/postgresql/shop.sql"


def assert_clients_read_all_orders(lab):
    orders = set()

    def has_answered():
        with suppress(OSError):
            orders.update(shop.read(LOAD_BALANCER_IP))
        return bool(orders)

    lab.wait_for("clients read the orders", has_answered)
    assert orders == ORDERS


def assert_second_restore_keeps_original_data(lab, load):
    """Load the dump twice. Only the original database has the table `items`."""
    original = re.search(r"shop_replaced\w+", run_block(load, "node1"))[0]
    time.sleep(1)  # The name of a kept database has the time in whole seconds.
    run_block(load, "node1")
    assert succeeds(lab, "node1", f"runuser -u postgres -- psql {original} --command 'TABLE items'")


@with_no_lab
def test_shop_is_restored_from_a_dump_although_a_node_is_lost_halfway(tmp_path, monkeypatch):
    with create_example_lab("shop", tmp_path, monkeypatch).run() as lab:
        (download,) = read_blocks("Back up and restore")
        stop_block, upload, start_database, recreate, load, start = read_blocks("Restore the dump")
        run_sql(lab, "node1", "INSERT INTO orders SELECT generate_series(1, 5000), true")
        run_script(lab, "node1", "systemctl start nightly")
        run_block(download)

        # A migration has gone wrong, and PostgreSQL itself is healthy.
        run_sql(lab, "node1", BAD_MIGRATION)
        assert stop_service(stop_block) == "node1"
        run_block(start_database, "node1")
        assert not succeeds(lab, "node1", "systemctl is-active nginx shop worker nightly.timer")
        # The upload of the dump was interrupted between two orders.
        run_script(lab, "node1", "sed -i '/^2500\t/q' /var/lib/postgresql/shop.sql")
        assert "nothing was changed" in run_block(f"! {load.strip()} 2>&1", "node1")
        run_block(upload, "node1")
        assert_second_restore_keeps_original_data(lab, load)
        run_block(start)
        assert_clients_read_all_orders(lab)

        run_script(lab, "node1", f"pkill -STOP -u postgres; : > {DATA_DIR}/global/pg_control")
        run_script(lab, "node1", "pkill -KILL -u postgres")

        def points_to_the_manual():
            return "#the-data-is-damaged" in start_command("status").communicate()[0]

        lab.wait_for("`status` suspects the data", points_to_the_manual, SLOW_SECONDS)
        print(start_command("status").communicate()[0])
        first = stop_service(stop_block)
        run_slow_command("status", code=3)
        assert not succeeds(lab, first, f"systemctl start {INSTANCE}")
        run_block(recreate, first)
        run_script(lab, first, PAUSE_AFTER_ORDERS)
        restore = ["systemd-run", "--uid=postgres", "sh", "/opt/shop/restore.sh"]
        lab.shell(first, *restore)
        is_halfway = "pgrep --full 'postgres shop_restored .* SELECT'"
        lab.wait_for("half of the dump is loaded", lambda: succeeds(lab, first, is_halfway))
        lab.power_off(first)
        lab.wait_for("the node is gone", lambda: not lab.get_active_nodes())
        run_slow_command("watch", "--seconds=20")  # A failover would have happened by now.
        assert run_slow_command("status", code=3).startswith(first)
        for name in set(lab.nodes) - {first}:
            assert not succeeds(lab, name, "pgrep --euid postgres,shop")

        second = stop_service(stop_block)
        assert second != first
        assert not succeeds(lab, second, "pgrep --euid postgres,shop")
        for block in (upload, start_database, load):
            run_block(block, second)
        assert first in run_block(start).partition("warning: ")[2]
        assert_clients_read_all_orders(lab)

        lab.power_on(first)
        lab.wait_for("the node is back", lambda: lab.fetch_status(first).get("drained"))
        lab.wait_for("its hold", lambda: lab.fetch_status(first).get("stopped_units"))
        assert "active-passive start" in run_slow_command("status")
        run_block(start)
        assert not re.search("not ready|drained|stopped", run_slow_command("status"))
        run_slow_command("switchover", f"--to={first}")
        assert_clients_read_all_orders(lab)


@with_no_lab
def test_faulty_migration_never_runs_on_the_restored_data(tmp_path, monkeypatch):
    """Follow the shop's page, and "Publish a correction" of docs/stop.md."""
    with create_example_lab("shop", tmp_path, monkeypatch).run() as lab:
        stop_block, _, start_database, _, load, _ = read_blocks("Restore the dump")
        (correction,) = read_blocks("Publish a correction", CHECKOUT / "docs/stop.md")
        publish, start = correction.splitlines()
        run_sql(lab, "node1", "INSERT INTO orders SELECT generate_series(1, 5000), true")
        run_script(lab, "node1", "systemctl start nightly")
        migration = Path("migrate.sql")
        sound_text = migration.read_text()
        migration.write_text(f"{sound_text}TRUNCATE orders;\n")
        lab.publish()

        name = stop_service(stop_block)
        run_block(start_database, name)
        assert run_sql(lab, name, "SELECT count(*) FROM orders") == "0"
        run_block(load, name)
        migration.write_text(f"{sound_text}CREATE INDEX IF NOT EXISTS unsent ON orders (sent);\n")
        assert "`stop`" in run_block(f"{publish} --cluster {LAB_STATE_DIR} || [ $? = 1 ]")
        run_block(start)
        assert_clients_read_all_orders(lab)

        # Any node that still had the faulty version would empty the table when it took over.
        for name in lab.nodes:
            run_slow_command("switchover", f"--to={name}")
            assert_clients_read_all_orders(lab)
