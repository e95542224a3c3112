"""Check the units that docs/backups.md offers. tests/lab/test_backups.py runs them."""

import re

import pytest

from agent.directories.path_rules import MOUNT_POINT
from tests.docs.support.documents import DOCS_DIR, read_document
from tests.docs.support.examples import find_unit_errors

UNITS_DIR = DOCS_DIR / "applications/parts/backup"

for_each_database = pytest.mark.parametrize("name", ["mariadb", "postgresql"])


@for_each_database
def test_backup_unit_passes_systemd_analyze(name):
    _, messages = find_unit_errors("backup.service", UNITS_DIR / name)
    assert [message for message in messages if "restic is not executable" not in message] == []


@for_each_database
def test_backup_unit_sets_the_chunk_size_with_which_rclone_survives_an_outage(name):
    unit = (UNITS_DIR / name / "backup.service").read_text()
    assert "\nEnvironment=RCLONE_AZUREBLOB_CHUNK_SIZE=64M\n" in unit


def test_no_advised_mariadb_command_verifies_the_certificate():
    """tests/lab/test_expired_certificate.py runs these commands with an expired certificate."""
    call = re.compile(r'(?:-- |check = "|-- \\\n +)(mariadb(?:-admin|-dump)?\b.*)')
    paths = [path for path in DOCS_DIR.rglob("*") if path.suffix in (".md", ".toml", ".service")]
    commands = [command for path in paths for command in call.findall(path.read_text())]
    commands = [command for command in commands if not command.startswith("mariadb-install-db")]
    assert commands
    assert [command for command in commands if "--skip-ssl" not in command] == []


@for_each_database
def test_backup_unit_requires_the_file_that_the_page_puts_on_the_shared_disk(name):
    path = f"{MOUNT_POINT}/backup.env"
    assert f"\nEnvironmentFile={path}\n" in (UNITS_DIR / name / "backup.service").read_text()
    assert f"> {path}" in read_document("docs/backups.md")
