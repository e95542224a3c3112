"""Operators with computers of their own, who reach the lab's nodes through a real sshd."""

import json
import os
import shutil
import subprocess
import sys

from deploy import PROJECT_NAME
from deploy.lab import LAB_CLUSTER_NAME, LAB_STATE_DIR
from deploy.lab.cloud_services import LAB_SITE_DIR
from deploy.util.checkout import CHECKOUT_DIR
from tests.support.ssh_keys import make_ssh_key

LOGIN = "operator1"
START_SSHD_SCRIPT = f"""
useradd --create-home --password '*' {LOGIN}
echo '{LOGIN} ALL=(ALL) NOPASSWD:ALL' > /etc/sudoers.d/{LOGIN}
mkdir -p /home/{LOGIN}/.ssh
systemctl start ssh.service
"""


def start_sshd(cluster):
    """Install sudo on all nodes, add a login that may use it, and start sshd."""
    for node in cluster.nodes:
        # Only units know the proxy that a node may need.
        install = "apt-get update -qq; apt-get install -qq sudo"
        cluster.shell(node, "systemd-run", "--wait", "--pipe", "sh", "-ec", install)
        cluster.shell(node, "sh", "-ec", START_SSHD_SCRIPT)


class Computer:
    """An operator's computer, with its own SSH key, SSH configuration and state directory."""

    def __init__(self, folder, cluster):
        self.folder = folder
        self.state = folder / "state" / PROJECT_NAME / LAB_CLUSTER_NAME
        (folder / ".ssh").mkdir(parents=True)
        self.key = make_ssh_key(folder / ".ssh/id_ed25519", folder.name)
        self.public_key = self.key.with_suffix(".pub")
        known_hosts = []
        for node, address in cluster.nodes.items():
            root = cluster.get_root(node)
            with (root / f"home/{LOGIN}/.ssh/authorized_keys").open("a") as file:
                file.write(self.public_key.read_text())
            known_hosts.append(
                f"{address} {(root / 'etc/ssh/ssh_host_ed25519_key.pub').read_text()}"
            )
        (folder / ".ssh/known_hosts").write_text("".join(known_hosts))
        (folder / ".ssh/config").write_text(
            f"User {LOGIN}\nIdentityFile {self.key}\nIdentityAgent none\n"
            f"UserKnownHostsFile {folder}/.ssh/known_hosts\nStrictHostKeyChecking yes\n"
        )
        # ssh ignores HOME, and would read the configuration of the user who runs the tests.
        (folder / "ssh").write_text(
            f'#!/bin/sh\nexec {shutil.which("ssh")} -F {folder}/.ssh/config "$@"\n'
        )
        (folder / "ssh").chmod(0o755)
        self.environment = os.environ | {
            "HOME": str(folder),
            "XDG_STATE_HOME": str(folder / "state"),
            "ACTIVE_PASSIVE_CLUSTER": str(self.state),
            "PATH": f"{folder}:{os.environ['PATH']}",
            "PYTHONPATH": str(CHECKOUT_DIR),
        }

    def link_site(self):
        """Make the lab's web server serve this computer's site directory."""
        self.state.mkdir(parents=True, exist_ok=True)
        shutil.rmtree(self.state / "site", ignore_errors=True)
        (self.state / "site").symlink_to(LAB_SITE_DIR)

    def copy_state(self, source=LAB_STATE_DIR):
        """Take a copy of another computer's state directory."""
        self.link_site()
        for name in ("cluster.key", "endpoints.json", "nodes_info.json", "release.json"):
            shutil.copy(source / name, self.state)

    def read_release(self):
        return json.loads((self.state / "release.json").read_text())

    def start(self, *args, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, prefix=()):
        """Start a command, and return its process."""
        return subprocess.Popen(
            [*prefix, sys.executable, "-m", "deploy", *map(str, args)],
            cwd=self.folder,
            env=self.environment,
            stdin=stdin,
            stdout=stdout,
            stderr=subprocess.STDOUT,
            text=True,
        )

    def run(self, *args, code=0):
        """Run a command, assert its exit code, and return its output."""
        process = self.start(*args)
        try:
            output, _ = process.communicate(timeout=600)
        finally:
            process.kill()
        print(f"{self.folder.name}$ {' '.join(map(str, args))}\n{output}")
        assert process.returncode == code, output
        return output


def read_node_keys(cluster, node):
    """Return every cluster key in a node's configuration directory."""
    files = (cluster.get_root(node) / "etc/bootstrap").rglob("cluster.key*")
    return {line[:64] for file in files for line in file.read_text().splitlines()}


def write_killing_ssh_keygen(directory):
    """Write an `ssh-keygen` that kills the command that wants to sign a release, and return it."""
    directory.mkdir(exist_ok=True)
    program = directory / "ssh-keygen"
    program.write_text(
        '#!/bin/sh\nif [ "$2" = sign ]; then kill -KILL $PPID; exit 1; fi\n'
        f'exec {shutil.which("ssh-keygen")} "$@"\n'
    )
    program.chmod(0o755)
    return program
