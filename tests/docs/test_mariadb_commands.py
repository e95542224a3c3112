"""Check the MariaDB commands that the manual offers."""

import re

from tests.docs.support.documents import DOCS_DIR


def test_no_advised_mariadb_command_verifies_the_certificate():
    """tests/lab/test_expired_certificate.py runs these commands with an expired certificate."""
    call = re.compile(r'(?:-- |check = "|-- \\\n +)(mariadb(?:-admin|-dump)?\b.*)')
    paths = [path for path in DOCS_DIR.rglob("*") if path.suffix in (".md", ".toml", ".service")]
    commands = [command for path in paths for command in call.findall(path.read_text())]
    commands = [command for command in commands if not command.startswith("mariadb-install-db")]
    assert commands
    assert [command for command in commands if "--skip-ssl" not in command] == []
