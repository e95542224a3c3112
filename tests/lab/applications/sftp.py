"""The sftp of this machine: a file for each number."""

import subprocess
from pathlib import Path
from tempfile import TemporaryDirectory

from deploy.lab import LAB_STATE_DIR, LOAD_BALANCER_IP
from deploy.lab.disk import SHARED_DIR
from tests.lab.applications import run

KEY = LAB_STATE_DIR / "partner"
ALLOWED = SHARED_DIR / "keys/partner"
OPTIONS = {
    "Port": 2222,
    "IdentityFile": KEY,
    "UserKnownHostsFile": LAB_STATE_DIR / "partner.hosts",
    "StrictHostKeyChecking": "accept-new",  # so all nodes must have the same one
    "BatchMode": "yes",
    "ConnectTimeout": 2,
    "ServerAliveInterval": 1,
    "ControlMaster": "auto",  # one connection for many writes
    "ControlPath": LAB_STATE_DIR / "partner.socket",
    "ControlPersist": 10,
}


def ask(address, command, seconds):
    """What the server answers to a client whose key the operator has allowed."""
    if not ALLOWED.read_text():
        KEY.unlink(missing_ok=True)
        subprocess.run(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", KEY], check=True)
        ALLOWED.write_bytes(KEY.with_suffix(".pub").read_bytes())
    options = [f"-o{name}={value}" for name, value in OPTIONS.items()]
    line = ["sftp", "-q", "-b", "-", *options, f"partner@{address}"]
    return run(line, command, seconds)


def write(address, number):
    with TemporaryDirectory() as folder:
        file = Path(folder, str(number))
        file.write_text(str(number))
        ask(address, f"put {file} files/{number}", seconds=2)


def check(cluster):
    """Clients of any age find a host key that they know; and files keep the number of a user."""
    for kind in ("ed25519", "ecdsa", "rsa"):
        scanned = ["ssh-keyscan", "-p", "2222", "-t", kind, LOAD_BALANCER_IP]
        assert run(scanned).strip(), kind
    warnings = []
    for node, others in (("node1", ()), ("node2", ("company-agent",))):
        for name in (*others, "redis"):  # as their packages do
            cluster.shell(node, "adduser", "--quiet", "--system", "--group", name)
        if not others:
            cluster.shell(node, "install", "--directory", "--owner=redis", "/srv/active/redis")
        asked = "from disk import *; names = {}; find_names(note_owners(names), names)"
        asked += "; note_owners(names); warn_of_owners(noted_owners())"
        path = "PYTHONPATH=/etc/bootstrap"
        warnings.append(cluster.shell(node, "env", path, "python3", "-B", "-c", asked))
    assert warnings[0].strip() == ""
    assert "files of redis belong to number" in warnings[1]


def read(address):
    """Those of whole files."""
    lines = ask(address, "cd files\nls -l", seconds=20).splitlines()
    files = [line.split() for line in lines if line.startswith("-")]
    return {int(name) for *_, size, _, _, _, name in files if int(size) == len(name)}
