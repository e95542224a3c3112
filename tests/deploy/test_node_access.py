"""Test the parts of `shell`, `logs` and `keys replace` that need no booted node.

tests/lab/test_team.py runs these commands against a real sshd.
"""

import io
import json
import subprocess

import pytest

from agent.config.cluster_keys import read_keys, write_keys
from agent.util.paths import Paths
from deploy import CommandError
from deploy.cluster.settings import Settings
from deploy.node_programs import node_program
from deploy.operations.keys.replace_key import NodeMilestone, require_working_quorum
from deploy.operations.nodes.access import NodeAccess
from deploy.operations.nodes.journals import format_entry, parse_entry
from deploy.release.edit import build_next_release, reencrypt_release
from deploy.release.signing import compute_key_fingerprint, write_key_file
from deploy.release.version_encryption import build_published_version, renew_salt
from tests.deploy.support.releases import FIRST_RELEASE, NODES
from tests.support.messages import names, raises_naming

KEYS = [digit * 64 for digit in "1234"]
SETUP = {"setup.sh": b"#!/bin/sh\n"}


@pytest.fixture
def key_files(tmp_path):
    files = [tmp_path / f"{index}.key" for index in range(len(KEYS))]
    for file, key in zip(files, KEYS, strict=True):
        write_key_file(file, key)
    return files


@pytest.mark.parametrize("user_id", [0, 1000])
def test_arguments_pass_the_login_shell_and_sudo_as_text(user_id, tmp_path):
    for name, script in {"id": f"echo {user_id}", "sudo": 'shift; echo sudo; exec "$@"'}.items():
        (tmp_path / name).write_text(f"#!/bin/sh\n{script}\n")
        (tmp_path / name).chmod(0o755)
    words = ["$(echo x)", "`echo x`; *", "it's", "", "a\nb", "--help"]
    remote_command = NodeAccess(NODES).build_command("node1", ["printf", "<%s>", *words])[-1]
    environment = {"PATH": f"{tmp_path}:/usr/bin:/bin"}
    output = subprocess.check_output(["sh", "-c", remote_command], env=environment, text=True)
    assert output == "sudo\n" * bool(user_id) + "".join(f"<{word}>" for word in words)


@pytest.mark.parametrize(
    ("public_ip", "cause"), [("192.0.2.1", "ssh_from"), ("10.0.0.4", "ProxyJump")]
)
def test_unreachable_node_is_explained(public_ip, cause):
    access = NodeAccess({"node1": {"public_ip": public_ip, "private_ip": "10.0.0.4"}})
    assert cause in access.explain_failure("node1", 255, None)


def test_untrusted_host_key_is_not_taken_for_a_node_that_is_down():
    access = NodeAccess({"node1": {"public_ip": "192.0.2.1", "private_ip": "10.0.0.4"}})
    errors = io.BytesIO(b"Host key for 192.0.2.1 has changed.\r\nHost key verification failed.\r\n")
    message = access.explain_failure("node1", 255, errors)
    assert "ssh-keygen -R 192.0.2.1" in message
    assert "down" not in message


@pytest.mark.parametrize(
    "message", ["a\x1b[2J\x9b\u202e\rb", [97, 27, 255, 10, 98], ["a\x07", "b"]]
)
def test_journal_entry_cannot_control_terminal_or_imitate_another_node(message):
    fields = {"__REALTIME_TIMESTAMP": "1500", "__CURSOR": "c", "_SYSTEMD_UNIT": "x\x1b"}
    text = format_entry(parse_entry("node2", json.dumps(fields | {"MESSAGE": message}).encode()))
    for line in text.split("\n"):
        assert line.isprintable()
        assert line.startswith("1970-01-01T00:00:00.001Z node2 x?: ")


def test_agent_reads_the_keys_that_the_operator_installs(tmp_path, monkeypatch):
    paths = Paths(str(tmp_path))
    monkeypatch.setattr(node_program, "PATHS", paths)
    paths.config_dir.mkdir(parents=True)
    write_keys([bytes.fromhex(key) for key in KEYS[:3]], paths)
    assert node_program.read_keys() == KEYS[:3]
    for kept_keys in (KEYS[1:3], KEYS[1:], []):
        node_program.install_key(KEYS[3], kept_keys)
        assert [key.hex() for key in read_keys(paths)] == (KEYS[1:] if kept_keys else KEYS[3:])
    assert {file.stat().st_mode & 0o777 for file in paths.config_dir.iterdir()} == {0o600}


@pytest.mark.parametrize(
    ("reached", "is_minority"), [(["node1"], True), (["node2", "node3"], False)]
)
def test_key_is_not_replaced_if_no_node_could_be_active(reached, is_minority):
    release = FIRST_RELEASE._replace(drained=["node2", "node3"])
    require_working_quorum(release, ["node1", "node2"], NodeMilestone.REACHED)
    with raises_naming(CommandError, "can be reached") as raised:
        require_working_quorum(release, reached, NodeMilestone.REACHED)
    assert names(str(raised.value), 3) == is_minority  # Only that refusal counts the nodes.


@pytest.mark.slow
@pytest.mark.parametrize("name", ["setup", "notify"])
def test_replaced_key_encrypts_nothing(name, key_files):
    release = FIRST_RELEASE._replace(key_fingerprint=compute_key_fingerprint(KEYS[1]))
    settings = Settings(notify="https://example.com", explicit_names=frozenset({name}))
    with pytest.raises(CommandError, match="active-passive recover"):
        build_next_release(release, settings, SETUP, key_files[0])
    assert build_next_release(release, settings, SETUP, key_files[1]).release != release


@pytest.mark.slow
def test_old_salt_cannot_confirm_guess_of_later_secret(key_files):
    secrets = {"password": b"first"}
    first = build_published_version(SETUP, secrets, None, key_files[0])
    release, _ = reencrypt_release(
        FIRST_RELEASE._replace(application=first), key_files, key_files[1]
    )
    renewed = renew_salt(release.application, key_files[1])
    assert build_published_version(SETUP, secrets, renewed, key_files[1]) == renewed
    later = build_published_version(SETUP, {"password": b"second"}, renewed, key_files[1])
    guess = build_published_version(SETUP, {"password": b"second"}, first, key_files[0])
    assert later.version != guess.version
