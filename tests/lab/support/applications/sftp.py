"""A client for the SFTP example. It uploads one file per number."""

import subprocess
from pathlib import Path
from tempfile import TemporaryDirectory

from deploy.lab import LAB_STATE_DIR, LOAD_BALANCER_IP
from deploy.lab.lab_disk import SHARED_DIR
from tests.lab.support.applications import run
from tests.support.messages import assert_names

KEY = LAB_STATE_DIR / "partner"
AUTHORIZED_KEYS = SHARED_DIR / "cluster-directories/srv-sftp/keys/partner"
RECORD_OWNERS = """
from disk import *
names = {}
resolve_owner_names(record_file_owners(names), names)
record_file_owners(names)
"""
OPTIONS = {
    "Port": 2222,
    "IdentityFile": KEY,
    "UserKnownHostsFile": LAB_STATE_DIR / "partner.hosts",
    "StrictHostKeyChecking": "accept-new",  # fails unless all nodes share a host key
    "BatchMode": "yes",
    "ConnectTimeout": 2,
    "ServerAliveInterval": 1,
    "ControlMaster": "auto",  # one connection for many writes
    "ControlPath": LAB_STATE_DIR / "partner.socket",
    "ControlPersist": 10,
}


def run_sftp(address, command, seconds):
    """Run SFTP commands and return their output. Authorize a client key on first use."""
    if not AUTHORIZED_KEYS.read_text():
        KEY.unlink(missing_ok=True)
        subprocess.run(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", KEY], check=True)
        AUTHORIZED_KEYS.write_bytes(KEY.with_suffix(".pub").read_bytes())
    options = [f"-o{name}={value}" for name, value in OPTIONS.items()]
    args = ["sftp", "-q", "-b", "-", *options, f"partner@{address}"]
    return run(args, command, seconds)


def write(address, number):
    with TemporaryDirectory() as folder:
        file = Path(folder, str(number))
        file.write_text(str(number))
        run_sftp(address, f"put {file} files/{number}", seconds=2)


def check(cluster):
    """Check that all host key types are offered, and that mismatched user IDs cause a warning."""
    for kind in ("ed25519", "ecdsa", "rsa"):
        keyscan = ["ssh-keyscan", "-p", "2222", "-t", kind, LOAD_BALANCER_IP]
        assert run(keyscan).strip(), kind
    for node, others in (("node1", ()), ("node2", ("company-agent",))):
        for name in (*others, "redis"):  # as their packages do
            cluster.shell(node, "adduser", "--quiet", "--system", "--group", name)
    cluster.shell("node1", "install", "--directory", "--owner=redis", "/srv/active/redis")
    cluster.shell("node1", "env", "PYTHONPATH=/etc/bootstrap", "python3", "-B", "-c", RECORD_OWNERS)
    check_disk = "python3", "/etc/bootstrap/disk.py", "check"
    assert cluster.shell("node1", *check_disk).strip() == ""
    assert_names(cluster.shell("node2", *check_disk), "redis")


def read(address):
    """Return the numbers whose files are complete."""
    lines = run_sftp(address, "cd files\nls -l", seconds=20).splitlines()
    files = [line.split() for line in lines if line.startswith("-")]
    return {int(name) for *_, size, _, _, _, name in files if int(size) == len(name)}
