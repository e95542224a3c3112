"""Stand in for Azure Blob Storage with a WebDAV server on the operator's computer.

restic reaches both through rclone. The operator's restic and rclone are the nodes' packages.
"""

import os
import socket
import subprocess
from contextlib import contextmanager, suppress

from deploy.lab import OPERATOR_IP, package_cache
from tests.lab.support.cluster import run_and_check
from tests.lab.support.defaults import SUITE

BACKUP_TOOLS = ("restic", "rclone")
PORT = 9000


def install_backup_tools(directory, monkeypatch):
    """Unpack restic and rclone into a directory, and put them on the PATH."""
    for name in BACKUP_TOOLS:
        (package,) = package_cache.get_cache_path(SUITE, BACKUP_TOOLS).glob(f"{name}_*.deb")
        run_and_check(["dpkg-deb", "--extract", package, directory])
    monkeypatch.setenv("PATH", f"{directory}/usr/bin:{os.environ['PATH']}")
    monkeypatch.setenv("RESTIC_CACHE_DIR", str(directory / "cache"))
    monkeypatch.setenv("NO_PROXY", OPERATOR_IP)


def redirect_to_webdav(environment_file):
    """Return the text of the manual's restic.env, with the WebDAV server in place of Azure."""
    assert ":azureblob:" in environment_file
    text = environment_file.replace(":azureblob:", ":webdav:")
    return f"{text}RCLONE_WEBDAV_URL=http://{OPERATOR_IP}:{PORT}/\n"


def is_listening():
    with suppress(OSError), socket.create_connection((OPERATOR_IP, PORT), timeout=1):
        return True
    return False


@contextmanager
def serve_storage(lab, directory):
    """Serve a directory to the nodes of a running lab."""
    directory.mkdir(exist_ok=True)
    command = ["rclone", "serve", "webdav", f"--addr={OPERATOR_IP}:{PORT}", directory]
    with subprocess.Popen(command) as server:
        try:
            lab.wait_for("the storage listens", is_listening)
            yield
        finally:
            server.kill()
