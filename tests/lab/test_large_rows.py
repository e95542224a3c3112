"""The MariaDB example restores rows that its server accepts, but that grow beyond its limit."""

import pytest

from deploy.lab import LOAD_BALANCER_IP
from tests.lab.support.applications import mariadb
from tests.lab.support.backup_storage import (
    enable_backups,
    insert_rows,
    make_first_backup,
    serve_storage,
)
from tests.lab.support.example_pages import create_example_lab, read_blocks, run_block
from tests.lab.support.marks import with_no_lab

pytestmark = pytest.mark.long

# A dump escapes each quote, so the first row needs more than the default limit of 16 MB there.
FILL_SQL = """
CREATE TABLE document (id INTEGER, body JSON, attachment LONGBLOB);
INSERT INTO document VALUES (1, CONCAT('[', REPEAT('"a",', 3250000), '1]'), '');
INSERT INTO document VALUES (2, JSON_QUOTE(REPEAT('a', 10000000)), REPEAT(CHAR(0), 10000000));
CREATE TABLE customer AS SELECT seq FROM seq_1_to_1000;
"""
DESCRIBE_SQL = """
SELECT (LENGTH(body) + LENGTH(attachment)) DIV 1000000, MD5(body), MD5(attachment)
FROM document ORDER BY id
"""


def run_sql(statement):
    return mariadb.run_sql(LOAD_BALANCER_IP, statement, 60)


def restore_one_table():
    """Follow the page with the lab as both clusters. The table is lost between the two commands."""
    (block,) = read_blocks("Restore one table")
    dump, load = block.replace("NAME", "lab").split("&&\n")
    run_block(dump)
    run_sql("DELETE FROM customer WHERE seq > 10")
    run_block(f"! {load}")
    assert run_sql("SELECT COUNT(*) FROM customer") == "10\n"
    run_sql("DROP TABLE customer")
    run_block(load)
    assert run_sql("SELECT COUNT(*) FROM customer") == "1000\n"


@with_no_lab
def test_rows_of_13_and_20_mb_come_back_from_the_nightly_backup(tmp_path, monkeypatch):
    lab = create_example_lab("mariadb", tmp_path, monkeypatch)
    enable_backups(lab)
    with lab.run(), serve_storage(lab, tmp_path / "storage"):
        insert_rows(lab, mariadb, {1})
        run_sql(FILL_SQL)
        rows = run_sql(DESCRIBE_SQL)
        assert [row.split()[0] for row in rows.splitlines()] == ["13", "20"]
        limit = run_sql("SELECT @@max_allowed_packet")
        (dump_by_hand,) = read_blocks("Make a dump")
        run_block(dump_by_hand)
        backup_id = make_first_backup()

        run_sql("DROP TABLE document")
        run_block(f"active-passive restore --yes {backup_id}")
        assert mariadb.read(LOAD_BALANCER_IP) == {1}
        assert run_sql(DESCRIBE_SQL) == rows
        assert run_sql("SELECT @@max_allowed_packet") == limit

        restore_one_table()
