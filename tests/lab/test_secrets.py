"""The `secrets` setting on booted nodes."""

import base64
import io
import os
import secrets
import shutil
import tarfile

import pytest

from deploy.lab import LAB_STATE_DIR
from deploy.lab.cloud_services import LAB_SITE_DIR
from tests.lab.support.cluster import run_and_check, run_cli
from tests.lab.support.marks import with_no_lab
from tests.lab.test_rollout import Rollout
from tests.support.secret_search import find_leaks, read_tree

NOBODY = 65534
FAST_LAB = ("--nodes=3", "--period-seconds=6", "--look-seconds=2")
CREDENTIAL_LINES = """\
LoadCredential=db-password:/etc/credstore/db-password
ExecStartPre=/bin/grep -q ^right ${CREDENTIALS_DIRECTORY}/db-password
"""
ARCHIVE_READABLE_FILES = (
    "find /etc /home /opt /root /run /srv /tmp /var -type f -readable -size -20M -print0"
    " 2>/dev/null | tar --null --ignore-failed-read -cf - -T - 2>/dev/null | base64"
)


class SecretRollout(Rollout):
    """The billing example, changed so that it starts only with a password that is right."""

    def __init__(self, folder):
        super().__init__(folder)
        self.secrets = [os.urandom(300)]
        self.outputs = {}
        (self.folder / "tls.key").write_bytes(self.secrets[0])
        self.edit(
            self.folder / "cluster.toml", "ports", 'secrets = ["db-password", "tls.key"]\nports'
        )
        self.edit(self.folder / "billing.service", "DynamicUser", CREDENTIAL_LINES + "DynamicUser")
        self.edit(self.folder / "setup.sh", "mkdir", "test -s /etc/credstore/tls.key\nmkdir")

    def publish_password(self, prefix, *options, code=0):
        """Publish a new password that begins with `prefix`, and return it."""
        password = f"{prefix}-{secrets.token_hex(16)}"
        self.secrets.append(password.encode())
        (self.folder / "db-password").write_text(password)
        self.run("lab", "up", f"--config={self.folder / 'cluster.toml'}", *options, code=code)
        return password

    def run(self, *args, code=0):
        output = run_cli(*args, code=code, checkout=self.checkout)
        self.outputs[f"output {len(self.outputs)}"] = output.encode()
        return output

    def read_passwords(self):
        paths = [self.cluster.get_root(name) / "etc/credstore" for name in self.cluster.nodes]
        return [(path / "db-password").read_text() for path in paths]

    def read_as_ordinary_user(self, node):
        """Return every file that a user without privileges can read where nodes write."""
        as_nobody = ("setpriv", f"--reuid={NOBODY}", f"--regid={NOBODY}", "--clear-groups")
        archive = self.cluster.shell(node, *as_nobody, "sh", "-c", ARCHIVE_READABLE_FILES)
        with tarfile.open(fileobj=io.BytesIO(base64.b64decode(archive))) as tar:
            return {
                f"{node}:/{member.name}": tar.extractfile(member).read()
                for member in tar
                if member.isfile()
            }

    def assert_no_leak(self):
        self.run("status", "--json")
        self.run("history")
        contents = self.outputs | read_tree(LAB_SITE_DIR)
        for node in self.cluster.nodes:
            contents |= self.read_as_ordinary_user(node)
            contents[f"{node} journal"] = self.cluster.shell(node, "journalctl", "-a").encode()
            root = self.cluster.get_root(node)
            contents |= read_tree(root / "var/lib/cloud") | read_tree(root / "var/log/bootstrap")
            assert f"{node}:/etc/bootstrap/setup.sha256" in contents
            stored = read_tree(root / "etc/credstore")
            assert len(find_leaks(self.secrets, stored)) == 2
        assert find_leaks(self.secrets, contents) == []


@pytest.mark.long
@with_no_lab
def test_secrets_reach_all_nodes_without_leaking(tmp_path):
    rollout = SecretRollout(tmp_path)
    cluster = rollout.cluster
    first = rollout.publish_password("right", *FAST_LAB)
    assert rollout.read_passwords() == [first] * 3
    modes = cluster.shell("node3", "stat", "-c", "%U %a", "/etc/credstore/tls.key")
    assert modes.strip() == "root 600"
    # The first boot has installed the release's version, so no rollout has replaced it.
    assert not (cluster.get_root("node2") / "etc/bootstrap/setup.version").exists()

    wrong = rollout.publish_password("wrong", code=1)
    assert rollout.read_passwords() == [first, wrong, first]
    cluster.wait_for(
        "node1 is active", lambda: cluster.fetch_status("node1").get("role") == "active"
    )

    second = rollout.publish_password("right")
    assert rollout.read_passwords() == [second] * 3

    (rollout.folder / "db-password").unlink()
    old_key = (LAB_STATE_DIR / "cluster.key").read_text()
    rollout.run("keys", "replace")
    assert (LAB_STATE_DIR / "cluster.key").read_text() != old_key
    rollout.run("lab", "off", "node3")
    run_and_check(["umount", str(cluster.get_root("node3"))])
    shutil.rmtree(cluster.get_root("node3").parent)
    rollout.run("lab", "up")
    assert not (cluster.get_root("node3") / "etc/bootstrap/setup.version").exists()
    assert rollout.read_passwords() == [second] * 3
    rollout.assert_no_leak()


@pytest.mark.long
@with_no_lab
def test_missing_secret_file_on_passive_node_is_reported(tmp_path):
    rollout = SecretRollout(tmp_path)
    cluster = rollout.cluster
    password = rollout.publish_password("right", *FAST_LAB)
    cluster.shell("node2", "rm", "/etc/credstore/db-password")
    warning = "billing.service needs /etc/credstore/db-password, which is missing"
    cluster.wait_for("warned", lambda: warning in cluster.fetch_status("node2").get("warning", ""))
    assert warning in " ".join(rollout.run("status").split())
    assert warning in cluster.shell("node2", "sh", "-c", "! python3 /etc/bootstrap/loader.py check")
    cluster.shell(
        "node2", "sh", "-c", "rm /etc/bootstrap/setup.done; systemctl start setup.service"
    )
    cluster.wait_for("repaired", lambda: cluster.fetch_status("node2").get("warning") == "")
    cluster.wait_for("set up", (cluster.get_root("node2") / "etc/bootstrap/setup.done").exists)
    assert rollout.read_passwords() == [password] * 3
