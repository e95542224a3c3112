"""The PostgreSQL example's restore fails if an extension is missing, and alters no data."""

import pytest

from deploy.lab import LOAD_BALANCER_IP
from tests.lab.support.applications import postgresql
from tests.lab.support.applications.postgresql import EXTENSION_PACKAGE
from tests.lab.support.backup_storage import (
    enable_backups,
    insert_rows,
    make_first_backup,
    serve_storage,
)
from tests.lab.support.disk_lab import run_script
from tests.lab.support.example_pages import (
    create_example_lab,
    run_block,
)
from tests.lab.support.marks import with_no_lab
from tests.lab.support.service_lab import run_slow_command
from tests.lab.test_certificates import (
    build_expiry_script,
    configure_certificate,
    issue_certificate,
)
from tests.support.messages import assert_names

pytestmark = pytest.mark.long

LOOKALIKES = ["CREATE ROLE postgres;", "-- PostgreSQL database dump", "CREATE ROLE postgres;"]
FILL_SQL = """
CREATE TABLE note AS SELECT unnest(ARRAY{lines}) AS line;
CREATE EXTENSION vector;
CREATE TABLE embedding AS SELECT '[1,2,3]'::vector AS value;
GRANT ALL ON note, embedding TO writer;
"""


def run_as_admin(lab, node, statement):
    return lab.shell(node, "runuser", "-u", "postgres", "--", "psql", "-Atc", statement)


@with_no_lab
def test_restore_fails_without_an_extension_until_that_is_installed(tmp_path, monkeypatch):
    """The certificate has expired too, which must keep nothing here from working."""
    lab = create_example_lab("postgresql", tmp_path, monkeypatch)
    issue_certificate("db.example.com")
    run_block(build_expiry_script("tls.crt"))
    configure_certificate(lab, "postgresql")
    enable_backups(lab)
    install = f"apt-get update && apt-get install --yes --no-install-recommends {EXTENSION_PACKAGE}"
    options = [f"--package={EXTENSION_PACKAGE}"]
    with lab.run(options=options), serve_storage(lab, tmp_path / "storage"):
        insert_rows(lab, postgresql, {1})
        run_script(lab, "node1", install)
        run_as_admin(lab, "node1", FILL_SQL.format(lines=LOOKALIKES))
        restore = ("restore", "--yes", make_first_backup())
        run_script(lab, "node1", f"dpkg --remove {EXTENSION_PACKAGE}")

        assert_names(run_slow_command(*restore, code=1), 'extension "vector"')
        run_slow_command("start", code=2)
        run_script(lab, "node1", install)
        assert "ERROR" not in run_slow_command(*restore)
        insert_rows(lab, postgresql, {2})
        assert postgresql.read(LOAD_BALANCER_IP) == {1, 2}
        assert "[1,2,3]" in postgresql.run_sql(LOAD_BALANCER_IP, "TABLE embedding", 20)
        notes = postgresql.run_sql(LOAD_BALANCER_IP, "TABLE note", 20)
        assert [line.strip() for line in notes.strip().splitlines()] == LOOKALIKES
