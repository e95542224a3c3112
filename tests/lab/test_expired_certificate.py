"""With an expired certificate, the MariaDB example still serves, fails over and is backed up."""

import pytest

from deploy.lab import LOAD_BALANCER_IP
from tests.lab.support.applications import mariadb
from tests.lab.support.backup_storage import (
    enable_backups,
    insert_rows,
    make_first_backup,
    serve_storage,
)
from tests.lab.support.disk_lab import run_script, succeeds
from tests.lab.support.example_pages import create_example_lab, read_blocks, run_block
from tests.lab.support.marks import with_no_lab
from tests.lab.test_certificates import (
    build_expiry_script,
    configure_certificate,
    issue_certificate,
    read_verify_command,
    wait_for_certificate,
)

pytestmark = pytest.mark.long

DOMAIN = "db.example.com"


@with_no_lab
def test_mariadb_fails_over_and_is_backed_up_after_its_certificate_expires(tmp_path, monkeypatch):
    lab = create_example_lab("mariadb", tmp_path, monkeypatch)
    issue_certificate(DOMAIN)
    configure_certificate(lab, "mariadb")
    enable_backups(lab)
    verify = read_verify_command("mariadb")
    # This client encrypts its connection, but does not verify the server.
    client = (*mariadb.CLIENT_COMMAND, "--skip-ssl-verify-server-cert")
    monkeypatch.setattr(mariadb, "CLIENT_COMMAND", client)
    with lab.run(), serve_storage(lab, tmp_path / "storage"):
        wait_for_certificate(lab, verify, DOMAIN)
        insert_rows(lab, mariadb, {1})

        # Containers share the host's clock, so the certificate changes instead of the date.
        for node in lab.nodes:
            run_script(lab, node, build_expiry_script("/etc/mysql/tls.crt"))
        run_script(lab, "node1", "mariadb --skip-ssl --execute 'FLUSH SSL'")
        assert not succeeds(lab, "node1", "mariadb-admin ping")
        run_block(f"! {{ {verify} }}")
        insert_rows(lab, mariadb, {2})

        lab.power_off("node1")
        successor = lab.wait_until_active("node2", "node3")
        assert not succeeds(lab, successor, "mariadb-admin ping")
        insert_rows(lab, mariadb, {3})
        (dump_by_hand,) = read_blocks("Make a dump")
        run_block(dump_by_hand)
        backup_id = make_first_backup()

        insert_rows(lab, mariadb, {4})
        lab.power_on("node1")
        lab.fail_back()
        run_block(f"active-passive restore --yes {backup_id}")
        assert mariadb.read(LOAD_BALANCER_IP) == {1, 2, 3}
