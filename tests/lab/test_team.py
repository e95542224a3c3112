"""Several operators run a cluster over SSH: `shell`, `logs`, `check` and both recoveries."""

import base64
import json
import os
import pty
import shutil
import signal
import time
from contextlib import contextmanager, suppress

import pytest

from deploy.lab import LOAD_BALANCER_IP
from deploy.lab.cloud_services import LAB_SITE_DIR
from deploy.release.edit import WEBHOOK_URL_PATTERN
from deploy.release.signing import decrypt_text
from deploy.release.version_encryption import SECRETS_PATTERN
from tests.lab.support.cluster import run_cli
from tests.lab.support.marks import with_no_lab
from tests.lab.support.operators import (
    Computer,
    read_node_keys,
    start_sshd,
    write_killing_ssh_keygen,
)
from tests.lab.test_secrets import FAST_LAB, SecretRollout
from tests.support.messages import assert_names

WEBHOOK_URL = "http://127.0.0.1:9/hook"


@contextmanager
def open_team_lab(tmp_path):
    """Boot the billing example with a password, and yield the lab and its first operator."""
    rollout = SecretRollout(tmp_path)
    rollout.publish_password("right", *FAST_LAB, "--package=sudo")
    cluster = rollout.cluster
    start_sshd(cluster)
    alice = Computer(tmp_path / "alice", cluster)
    run_cli("keys", "add", str(alice.public_key))
    alice.copy_state()
    alice.environment["PYTHONPATH"] = str(rollout.checkout)  # Its trials are shorter.
    shutil.copytree(rollout.folder, alice.folder, dirs_exist_ok=True)
    # To these computers the lab is an ordinary cluster, whose file has its name and its timing.
    config = alice.folder / "cluster.toml"
    settings = 'name = "lab"\nperiod_seconds = 6'
    config.write_text(config.read_text().replace('name = "billing"', settings))
    cluster.start_sampling()
    try:
        yield cluster, alice
    finally:
        cluster.stop_sampling()
    cluster.assert_never_two()


def add_operator(name, cluster, colleague):
    """Return a new computer with a checkout of the colleague's project, but without secrets."""
    computer = Computer(colleague.folder.with_name(name), cluster)
    computer.environment["PYTHONPATH"] = colleague.environment["PYTHONPATH"]
    for pattern in ("cluster.toml", "setup.sh", "billing*", "VERSION"):
        for file in colleague.folder.glob(pattern):
            shutil.copy(file, computer.folder)
    return computer


def read_passwords(cluster):
    roots = map(cluster.get_root, cluster.nodes)
    return {(root / "etc/credstore/db-password").read_text() for root in roots}


def decrypt_all_passwords(key_file):
    """Return the passwords that the public site reveals to the holder of a key."""
    passwords = set()
    files = LAB_SITE_DIR.glob("bootstrap/releases/*/release.json")
    releases = [json.loads(file.read_text()) for file in files]
    key_files = [key_file]
    for release in sorted(releases, key=lambda release: release["generation"]):
        for known in list(key_files):
            if key := decrypt_text(release.get("cluster_key") or "", known):
                key_files.append(key_file.with_name(f"{len(key_files)}.key"))
                key_files[-1].write_text(key)
        for known in key_files:
            if text := decrypt_text(release["application"]["secrets"], known, SECRETS_PATTERN):
                passwords.add(base64.b64decode(json.loads(text)["db-password"]).decode())
    return passwords


def assert_site_is_restored(site_dir):
    """Assert that a directory has the current release, and only files of the lab's web site."""
    paths = {file.relative_to(site_dir) for file in site_dir.rglob("*") if file.is_file()}
    assert {"release.json", "release.json.sig", "loader.py", "setup.sh"} <= {p.name for p in paths}
    for path in paths:
        assert (site_dir / path).read_bytes() == (LAB_SITE_DIR / path).read_bytes()


def type_into_shell(computer, node, line):
    """Open a shell on a terminal, type a line, and return what the terminal shows."""
    keyboard, terminal = pty.openpty()
    process = computer.start("shell", node, stdin=terminal, stdout=terminal)
    os.close(terminal)
    shown = b""
    with os.fdopen(keyboard, "r+b", buffering=0) as file, suppress(OSError):  # EIO ends the output.
        while not shown.endswith(b"# "):
            shown += file.read(1)
        file.write(f"{line}\n".encode())
        shown = b""
        while chunk := file.read(4096):
            shown += chunk
    assert process.wait(60) == 0, shown
    return shown.decode()


def read_until(process, text):
    """Return a running command's output up to the line that contains a text."""
    output = ""
    for line in process.stdout:
        output += line
        if text in line:
            return output
    pytest.fail(f"The command ended without printing {text!r}:\n{output}")


@pytest.mark.long
@with_no_lab
def test_shell_logs_and_check_work_over_ssh_with_one_node_down(tmp_path):
    with open_team_lab(tmp_path) as (cluster, alice):
        text = "$(id); `id` 'a  b' *"
        assert alice.run("shell", "node2", "--", "printf", "%s", text).endswith(text)
        assert alice.run("shell", "active", "--", "sh", "-c", "hostname; id -u").endswith(
            "node1\n0\n"
        )
        alice.run("shell", "node3", "--", "sh", "-c", "exit 7", code=7)
        assert run_cli("shell", "all", "--", "hostname").endswith("node3:\nnode3\n")
        assert "root on node2" in type_into_shell(alice, "node2", "echo $USER on $(hostname); exit")
        alice.run("check")
        run_cli("check")

        def log(node, message):
            unit = ("systemd-run", "--wait", "--quiet", "--unit=keeper-test")
            cluster.shell(node, *unit, "sh", "-c", f"printf '{message}\\n'; sleep 1")

        log("node3", "first \\033]0;title\\007")
        log("node2", "second")
        log("node3", "third")
        for output in (alice.run("logs"), run_cli("logs")):
            assert "\033" not in output
            assert output.index(": first ?]0") < output.index(": second") < output.index(": third")
            assert "billing.service" in output
        lines = alice.run("logs", "node2", "--since=5m").partition("\n\n")[0].splitlines()
        assert {line.split()[1] for line in lines} == {"node2"}

        cluster.power_off("node3")
        follower = alice.start("logs", "--follow")
        try:
            assert_names(read_until(follower, ": second"), "node3", "~/.ssh/config")
            log("node2", "fourth")
            assert ": second" not in read_until(follower, ": fourth")
        finally:
            follower.send_signal(signal.SIGINT)
        assert follower.wait(60) == 130
        output = alice.run("shell", "all", "--", "hostname", code=255)
        assert "node2:\nnode2\n" in output
        assert "ssh_from" in output
        assert_names(alice.run("check", code=2), "node3", "~/.ssh/config")

        # Behind a jump host, only SSH reaches the nodes.
        endpoints = json.loads((alice.state / "endpoints.json").read_text())
        (alice.state / "endpoints.json").write_text(json.dumps(endpoints | {"cluster_port": "9"}))
        assert alice.run("shell", "active", "--", "hostname").endswith("node1\n")

        (alice.folder / ".ssh/known_hosts").write_text("")
        assert "Host key verification failed" in alice.run("logs", "node1", code=2)


def assert_publishes_nothing(operator, *args):
    release = operator.read_release()
    operator.run(*args)
    assert operator.read_release() == release


@pytest.mark.long
@with_no_lab
def test_removed_operator_and_lost_computer_reveal_no_later_secret(tmp_path):
    with open_team_lab(tmp_path) as (cluster, alice):
        bob = add_operator("bob", cluster, alice)
        carol = add_operator("carol", cluster, alice)
        for colleague in (bob, carol):
            alice.run("keys", "add", colleague.public_key)
            colleague.copy_state(alice.state)
        publish = ("publish", "--config=cluster.toml")

        (alice.folder / "db-password").write_text("right-second")
        assert "secret db-password: changed" in alice.run(*publish)
        for operator in (alice, bob, carol):  # They share the file, as in a repository.
            with (operator.folder / "cluster.toml").open("a") as file:
                file.write(f'notify = "{WEBHOOK_URL}"\n')
        assert_names(bob.run(*publish), "db-password")
        assert read_passwords(cluster) == {"right-second"}

        assert "keys replace" in alice.run("keys", "remove", "bob")
        started_at = time.time()
        assert "`active-passive recover ADDRESS`" in alice.run("keys", "replace")
        key = (alice.state / "cluster.key").read_text().strip()
        assert [read_node_keys(cluster, node) for node in cluster.nodes] == [{key}] * 3
        url = alice.read_release()["notify"]
        assert decrypt_text(url, alice.state / "cluster.key", WEBHOOK_URL_PATTERN) == WEBHOOK_URL
        assert_publishes_nothing(alice, *publish)
        cluster.wait_for("two periods", lambda: time.time() > started_at + 30, 60)
        cluster.assert_served(started_at)

        (carol.folder / "db-password").write_text("right-third")
        (carol.folder / "tls.key").write_text("a key")
        assert "active-passive recover" in carol.run(*publish, code=2)
        carol.run("recover", cluster.nodes["node2"])
        carol.run(*publish)
        assert read_passwords(cluster) == {"right-third"}

        carol.run("drain", "node2")
        before = carol.read_release()
        dave = add_operator("dave", cluster, carol)
        assert "active-passive recover" in dave.run("status", code=2)
        recover = ("recover", cluster.nodes["node2"], f"--load-balancer={LOAD_BALANCER_IP}")
        assert "--install-key" in dave.run(*recover)
        assert_site_is_restored(dave.state / "site")
        dave.link_site()
        dave.run(*recover, "--install-key")
        dave.run("keys", "remove", "carol")
        dave.run("keys", "replace")
        after = dave.read_release()
        assert after["allowed_signers"][-25:] == before["allowed_signers"][-25:]  # The cluster ID.
        assert (after["drained"], after["settings"]) == (["node2"], before["settings"])
        dave.run("undrain", "node2")
        (dave.folder / "db-password").write_text("right-fourth")
        dave.run(*publish)
        assert read_passwords(cluster) == {"right-fourth"}

        known_to_bob = decrypt_all_passwords(bob.state / "cluster.key")
        assert known_to_bob & {"right-second", "right-third", "right-fourth"} == {"right-second"}
        assert "right-fourth" not in decrypt_all_passwords(carol.state / "cluster.key")


@pytest.mark.wording
@pytest.mark.long
@with_no_lab
def test_recoveries_survive_interruption_and_node_that_is_down(tmp_path):
    with open_team_lab(tmp_path) as (cluster, alice):
        first_key = (alice.state / "cluster.key").read_text().strip()
        started_at = time.time()
        # The command is killed before it has published anything. The nodes then drop the old key.
        ssh_keygen = write_killing_ssh_keygen(alice.folder)
        alice.run("keys", "replace", code=-signal.SIGKILL)
        ssh_keygen.unlink()
        next_keys = cluster.get_root("node1") / "etc/bootstrap/cluster.key.next"
        cluster.wait_for("the old key is retired", lambda: first_key not in next_keys.read_text())
        retired_at = time.time()
        cluster.wait_for("two periods", lambda: time.time() > retired_at + 12, 60)
        alice.run("keys", "replace")
        cluster.assert_served(started_at)
        assert first_key not in read_node_keys(cluster, "node3")

        cluster.power_off("node3")
        cluster.shell("node2", "systemctl", "stop", "ssh.service")
        keys = read_node_keys(cluster, "node1")
        dave = add_operator("dave", cluster, alice)
        dave.link_site()
        recover = ("recover", cluster.nodes["node1"], f"--load-balancer={LOAD_BALANCER_IP}")
        assert "a majority is required" in dave.run(*recover, "--install-key", code=2)
        assert "a majority is required" in alice.run("keys", "replace", code=2)
        assert read_node_keys(cluster, "node1") == keys

        cluster.shell("node2", "systemctl", "start", "ssh.service")
        started_at = time.time()
        assert "node3 does not trust your key" in dave.run(*recover, "--install-key")
        assert "node3 still has the old key" in dave.run("keys", "replace", code=1)
        cluster.assert_served(started_at)

        cluster.power_on("node3")
        dave.run(*recover, "--install-key")
        dave.run("keys", "replace")
        key = (dave.state / "cluster.key").read_text().strip()
        assert [read_node_keys(cluster, node) for node in cluster.nodes] == [{key}] * 3
        dave.run("switchover", "--to=node3")
        dave.run("check")
