"""Stand in for Azure Blob Storage with a server on the operator's computer.

restic reaches both Azurite and a WebDAV server through rclone, which is the nodes' package.
"""

import json
import re
import socket
import subprocess
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest

from deploy.lab import LOAD_BALANCER_IP, OPERATOR_IP, package_cache
from deploy.release.backup_job import BACKUP_TOOLS
from tests.lab.support.cluster import run_and_check
from tests.lab.support.defaults import SUITE
from tests.lab.support.disk_lab import SLOW_SECONDS
from tests.lab.support.example_pages import add_settings, run_block
from tests.support.azurite import ACCOUNT, AZURITE, KEY

PORT = 9000
WEBDAV_VARIABLES = f"""\
RESTIC_REPOSITORY=rclone::webdav:restic
RESTIC_PASSWORD=sesame
RCLONE_WEBDAV_URL=http://{OPERATOR_IP}:{PORT}/
"""
AZURITE_VARIABLES = f"""\
RESTIC_REPOSITORY=rclone::azureblob:restic
RESTIC_PASSWORD=sesame
RCLONE_AZUREBLOB_ACCOUNT={ACCOUNT}
RCLONE_AZUREBLOB_KEY={KEY}
RCLONE_AZUREBLOB_USE_EMULATOR=true
RCLONE_AZUREBLOB_ENDPOINT=http://{OPERATOR_IP}:{PORT}/{ACCOUNT}
"""


def enable_backups(lab, *, use_azurite=False):
    """Add the secret to an example, and remove the comment signs from its table."""
    lab.config.with_name("restic.env").write_text(
        AZURITE_VARIABLES if use_azurite else WEBDAV_VARIABLES
    )
    settings, heading, table = lab.config.read_text().partition("#[backup]")
    lab.config.write_text(settings + re.sub("(?m)^#", "", heading + table))
    add_settings(lab.config, 'secrets = ["restic.env"]')


def list_backups():
    """Return what `backup list` knows about the backups, oldest first."""
    run_block("active-passive backup list --json > backups.json")
    return json.loads(Path("backups.json").read_text())["backups"]


def make_first_backup():
    """Create the repository, make a backup, and return its ID."""
    run_block("active-passive backup --create-repository")
    return list_backups()[-1]["id"]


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


def is_listening():
    with suppress(OSError), socket.create_connection((OPERATOR_IP, PORT), timeout=1):
        return True
    return False


def build_server_command(directory, use_azurite):
    if use_azurite:
        if not AZURITE.exists():
            pytest.skip("needs Azurite, which tests/run.sh installs where there is npm")
        options = ["--disableTelemetry", "--silent", "--skipApiVersionCheck", "--loose"]
        address = ["--blobHost", OPERATOR_IP, "--blobPort", str(PORT)]
        return [AZURITE, *options, *address, "--location", directory / "data"]
    (package,) = package_cache.get_cache_path(SUITE, BACKUP_TOOLS).glob("rclone_*.deb")
    run_and_check(["dpkg-deb", "--extract", package, directory / "tools"])
    rclone = directory / "tools/usr/bin/rclone"
    return [rclone, "serve", "webdav", f"--addr={OPERATOR_IP}:{PORT}", directory / "data"]


@contextmanager
def serve_storage(lab, directory, *, use_azurite=False):
    """Serve a directory to the nodes of a running lab."""
    (directory / "data").mkdir(parents=True, exist_ok=True)
    with subprocess.Popen(build_server_command(directory, use_azurite)) as server:
        try:
            lab.wait_for("the storage listens", is_listening)
            yield
        finally:
            server.kill()
