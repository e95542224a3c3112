"""Test signing with ssh-keygen: key types, passphrases, agents and broken installations."""

import contextlib
import os
import pty
import shutil
import subprocess
import sys

import pytest

from agent.config.release import MAX_SIGNATURE_BYTES
from deploy import CommandError
from deploy.release import signing
from deploy.release.signing import (
    find_signature_error,
    format_allowed_signers,
    read_public_key,
    sign_data,
)
from deploy.release.site_releases import (
    CURRENT_RELEASE_PATH,
)
from tests.deploy.support.cli import assert_one_line_error
from tests.support.packaging import run_command
from tests.support.ssh_keys import make_ssh_key

pytestmark = pytest.mark.slow

BAD_SIGNATURE = "the signature does not match any allowed signing key"


@pytest.mark.wording
@pytest.mark.parametrize("kind", ["ed25519", "ecdsa", "rsa"])
def test_signature_is_bound_to_message_key_and_namespace(kind, tmp_path):
    key = make_ssh_key(tmp_path / "id", "me", kind=kind)
    signers = format_allowed_signers([read_public_key(key)])
    signature = sign_data(key, b"message")
    assert len(signature) < MAX_SIGNATURE_BYTES
    assert find_signature_error(b"message", signature, signers) == ""
    assert find_signature_error(b"massage", signature, signers) == BAD_SIGNATURE
    other = format_allowed_signers(
        [read_public_key(make_ssh_key(tmp_path / "other", "me", kind=kind))]
    )
    assert find_signature_error(b"message", signature, other) == BAD_SIGNATURE
    (tmp_path / "commit").write_bytes(b"message")
    run_command("ssh-keygen", "-Y", "sign", "-f", key, "-n", "git", "commit", folder=tmp_path)
    for_git = (tmp_path / "commit.sig").read_bytes()
    assert find_signature_error(b"message", for_git, signers) == BAD_SIGNATURE


def test_key_passphrase_is_prompted_on_terminal(tmp_path):
    key = make_ssh_key(tmp_path / "id", "me", passphrase="secret")  # noqa: S106 - it opens nothing
    site = tmp_path / "site"
    command = [sys.executable, "-m", "deploy", "publish", "--key", str(key), "--to", str(site)]
    pid, terminal = pty.fork()
    if pid == 0:
        os.environ.pop("SSH_AUTH_SOCK", None)
        os.execv(sys.executable, command)  # noqa: S606 - there is no shell to fool
    output = b""
    with contextlib.suppress(OSError):  # Linux raises EIO when the child exits.
        while data := os.read(terminal, 4096):
            output += data
            if output.endswith(b"Enter passphrase: "):
                os.write(terminal, b"secret\n")
    _, status = os.waitpid(pid, 0)
    os.close(terminal)
    assert os.waitstatus_to_exitcode(status) == 0, output.decode()
    assert (site / CURRENT_RELEASE_PATH).exists()


def publish_without_terminal(key, **environment):
    """Run `publish` without a terminal, with additional environment variables."""
    command = [sys.executable, "-m", "deploy", "publish", "--key", str(key), "--to"]
    return subprocess.run(
        [*command, str(key.parent / "site")],
        env={**os.environ, "DISPLAY": "", **environment},
        stdin=subprocess.DEVNULL,
        capture_output=True,
        check=False,
        start_new_session=True,
    )


def test_passphrase_without_terminal_suggests_ssh_add(tmp_path):
    key = make_ssh_key(tmp_path / "id", "me", passphrase="secret")  # noqa: S106 - it opens nothing
    result = publish_without_terminal(key)
    assert_one_line_error(result, f"{key}: ", f"`ssh-add {key}`")


def test_signing_with_public_key_requires_ssh_agent(tmp_path):
    key = make_ssh_key(tmp_path / "id", "me").rename(tmp_path / "elsewhere")
    public = tmp_path / "id.pub"
    assert_one_line_error(publish_without_terminal(public), str(public), "ssh-agent")
    with run_ssh_agent(tmp_path / "agent") as agent:
        subprocess.run(["ssh-add", "-q", str(key)], env=agent, check=True)
        result = publish_without_terminal(public, SSH_AUTH_SOCK=agent["SSH_AUTH_SOCK"])
    assert result.returncode == 0, result.stderr


@contextlib.contextmanager
def run_ssh_agent(socket):
    """Run a real ssh-agent, and yield an environment that points to it."""
    command = ["ssh-agent", "-D", "-a", str(socket)]
    with subprocess.Popen(command, stdout=subprocess.PIPE) as process:
        process.stdout.readline()  # The agent prints its socket once it listens.
        yield {**os.environ, "SSH_AUTH_SOCK": str(socket)}
        process.terminate()


def test_missing_ssh_keygen_gives_install_hint(tmp_path):
    key = make_ssh_key(tmp_path / "id", "me")
    assert_one_line_error(
        publish_without_terminal(key, PATH=str(tmp_path)), "apt-get install openssh-client"
    )


def test_old_ssh_keygen_gives_upgrade_hint(tmp_path, fake_program):
    key = make_ssh_key(tmp_path / "id", "me")
    refusing = 'if [ "$1" = -Y ]; then echo "unknown option -- Y" >&2; exit 1; fi'
    fake_program("ssh-keygen", f'{refusing}\nexec {shutil.which("ssh-keygen")} "$@"')
    assert_one_line_error(publish_without_terminal(key), "-Y", "OpenSSH 8.1")


def test_hanging_ssh_keygen_times_out(tmp_path, monkeypatch, fake_program):
    key = make_ssh_key(tmp_path / "id", "me")
    fake_program("ssh-keygen", "exec sleep 1000")
    monkeypatch.setattr(signing, "SIGNING_TIMEOUT_SECONDS", 0.5)
    with pytest.raises(CommandError, match=r"0\.5 s"):
        sign_data(key, b"message")


def test_key_comment_cannot_inject_another_signer(tmp_path):
    key = make_ssh_key(tmp_path / "id", "x")
    kind, data, _ = (tmp_path / "id.pub").read_text().split()
    (tmp_path / "id.pub").write_text(f'{kind} {data} "\u2028* {kind} {data} ')
    assert format_allowed_signers([read_public_key(key)]).count("\n") == 1
    assert (
        find_signature_error(
            b"m", sign_data(key, b"m"), format_allowed_signers([read_public_key(key)])
        )
        == ""
    )
