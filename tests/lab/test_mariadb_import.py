"""The MariaDB example starts, and applies `db-password`, whatever accounts a dump has brought."""

import subprocess
from pathlib import Path

import pytest

from deploy.lab import LOAD_BALANCER_IP
from tests.lab.support.applications import mariadb
from tests.lab.support.disk_lab import run_script, succeeds, wait_until_active
from tests.lab.support.example_pages import create_example_lab, read_blocks, run_block
from tests.lab.support.marks import with_no_lab

pytestmark = pytest.mark.long

ODD_WORD = 'it\'s "odd"; \\n $HOME `id` %s -- ü#'
# The old server has the accounts of the official container image, which lack `mysql`.
DUMP_OLD_SERVER_SCRIPT = """
options="--no-defaults --user=mysql --datadir=/srv/old --innodb-log-file-size=8M"
mariadb-install-db $options --auth-root-authentication-method=normal --skip-test-db > /dev/null
systemd-run --quiet --unit=old-server --service-type=notify \
    mariadbd $options --socket=/srv/old/socket --skip-networking
mariadb --no-defaults --socket=/srv/old/socket --execute="
    CREATE DATABASE app;
    CREATE TABLE app.number (number INTEGER);
    INSERT INTO app.number VALUES (1), (2), (3);
    GRANT ALL ON app.* TO app IDENTIFIED BY 'old-app';
    ALTER USER root@localhost IDENTIFIED BY 'old-root'"
mariadb-dump --no-defaults --socket=/srv/old/socket --password=old-root \
    --all-databases > /srv/dump.sql
systemctl stop old-server
"""
SEARCHED_PATHS = "/etc /run/bootstrap /run/mysqld /tmp /usr/local /var/log /var/www"
REJECT_HASHED_PASSWORDS_SQL = "INSTALL SONAME 'simple_password_check'"


def assert_node_serves_rows(lab, name):
    run_block(f"active-passive switchover --to {name}")
    wait_until_active(lab, name)
    assert mariadb.read(LOAD_BALANCER_IP) == {1, 2, 3}


def assert_password_is_refused(password):
    with pytest.raises(subprocess.CalledProcessError) as refusal:
        mariadb.run_sql(LOAD_BALANCER_IP, "SELECT 1", 20, password=password)
    assert "Access denied" in refusal.value.stderr


def assert_password_is_private(lab, name, texts):
    """Assert that neither the journal nor a file that any user can read has one of the texts."""
    journal = lab.shell(name, "journalctl", "--all")
    search = "setpriv --reuid=nobody --regid=nogroup --clear-groups grep -rlsF -D skip"
    for text in texts:
        assert text not in journal
        script = f'{search} -e "$1" {SEARCHED_PATHS} || :'
        assert lab.shell(name, "sh", "-c", script, "sh", text) == ""


@with_no_lab
def test_every_node_starts_and_new_password_applies_after_whole_server_dump(tmp_path, monkeypatch):
    with create_example_lab("mariadb", tmp_path, monkeypatch).run() as lab:
        run_script(lab, "node3", DUMP_OLD_SERVER_SCRIPT)
        run_block("active-passive shell node3 -- cat /srv/dump.sql > dump.sql")
        _, load_dump = read_blocks("Bring a database")
        run_block(load_dump)
        for name in ("node3", "node2", "node1"):
            assert_node_serves_rows(lab, name)
        run_block("active-passive switchover off")
        assert_password_is_refused("old-app")

        first_password = Path("db-password").read_text().strip()
        Path("db-password").write_text(f"{ODD_WORD}\n", encoding="utf-8")
        lab.publish()
        lab.fail_back()
        assert mariadb.read(LOAD_BALANCER_IP) == {1, 2, 3}
        assert_password_is_refused(first_password)
        password_hash = mariadb.run_sql(
            LOAD_BALANCER_IP, "SHOW CREATE USER CURRENT_USER", 20
        ).split("*")[1][:40]
        for name in lab.nodes:
            assert_password_is_private(lab, name, (ODD_WORD, first_password, password_hash))

        # The imported password of root is in effect by now, as the page says.
        assert not succeeds(lab, "node1", "mariadb --execute 'SELECT 1'")
        (free_root,) = read_blocks("Bring a whole server")
        run_block(free_root.replace("mariadb ", "mariadb --password=old-root "))

        # MariaDB starts even if it rejects the statement that sets the password.
        lab.shell("node1", "mariadb", "--execute", REJECT_HASHED_PASSWORDS_SQL)
        assert_node_serves_rows(lab, "node2")
        print(run_script(lab, "node2", "journalctl --unit mariadb --grep ERROR"))

        # It also starts if account.sh fails, and does not get that node's earlier password back.
        lab.shell("node2", "mariadb", "--execute", f"UN{REJECT_HASHED_PASSWORDS_SQL}")
        run_script(lab, "node3", "sed -i '/^password=/i false' /usr/local/sbin/mariadb-account")
        assert_node_serves_rows(lab, "node3")
        assert lab.shell("node3", "mariadb", "-Ne", "SELECT @@init_file").strip() == "NULL"
