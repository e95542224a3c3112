"""Test the arguments and the advice of the command on Windows, macOS and WSL.

tests/azure/test_windows.py runs the command with Windows' own Python.
"""

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

import click
import pytest

from deploy import CommandError
from deploy.azure.az_cli import get_default_subscription
from deploy.azure.hints.error_hints import expand_hint_commands
from deploy.release.signing import (
    decrypt_text,
    encrypt_text,
    read_public_key,
    sign_data,
    write_key_file,
)
from deploy.status.explaining.hints import wrap_node_commands
from deploy.util.environment import format_install_hint, get_program_command
from deploy.util.quoting import join_arguments
from tests.deploy.support import fake_nodes
from tests.deploy.support.cli import WINDOWS
from tests.support.messages import raises_naming
from tests.support.ssh_keys import make_ssh_key

cluster = fake_nodes.cluster

ARGUMENTS = ["*.json", "DO $$ END $$", "$HOME/old", "~", "", "--", "it's", 'a "b"', r"a\\\b", "Ł"]
POWERSHELL_WORDS = {
    "--name": "--name",
    "node1.example.com:80/a=b": "node1.example.com:80/a=b",
    r"C:\Users\Łukasz O'Brien": r"'C:\Users\Łukasz O''Brien'",
    "O\u2019Brien": "'O\u2019\u2019Brien'",
    "a,b": "'a,b'",
    "@list": "'@list'",
    "-a.b": "'-a.b'",
    "$HOME": "'$HOME'",
}
LATE_REFUSAL_SCRIPT = """
import socket, sys
from deploy.__main__ import main

def connect(address, timeout, *_):
    raise ConnectionRefusedError if timeout > 2.1 else TimeoutError("timed out")

socket.create_connection = connect
sys.exit(main())
"""


def pretend_platform(monkeypatch, platform):
    monkeypatch.setattr(shutil, "sys", SimpleNamespace(**vars(sys)))  # The programs have no `.exe`.
    monkeypatch.setattr(sys, "platform", platform)


@pytest.fixture
def windows(monkeypatch):
    pretend_platform(monkeypatch, "win32")
    monkeypatch.setattr(click.core, "os", SimpleNamespace(**vars(os) | {"name": "nt"}))


# ---- Arguments


@pytest.mark.parametrize(
    "receive", ["$last", r"$(printf %s $last | sed 's/\\\\/\\/g')"], ids=["Windows", "Git"]
)
@pytest.mark.usefixtures("windows")
def test_shell_passes_arguments_unchanged(cluster, run_cli, fake_program, receive):
    """The `ssh` of Git for Windows reads two backslashes as one."""
    fake_program("id", "echo 0")
    fake_program("ssh", f'for last; do :; done; set -f; IFS=; sh -c "{receive}" >received')
    exit_code, _, errors = run_cli(
        "shell", "node1", "--cluster", cluster.state, "--", "printf", r"%s\n", *ARGUMENTS
    )
    assert exit_code == 0, errors
    assert Path("received").read_text().splitlines() == ARGUMENTS


# ---- Printed commands


@pytest.mark.parametrize(("argument", "word"), POWERSHELL_WORDS.items())
@pytest.mark.usefixtures("windows")
def test_argument_is_quoted_for_powershell(argument, word):
    assert join_arguments([argument]) == word


@pytest.mark.long
@pytest.mark.skipif(not shutil.which("pwsh"), reason="needs PowerShell")
@pytest.mark.usefixtures("windows")
def test_powershell_runs_printed_command(tmp_path, monkeypatch):
    program = tmp_path / "Łukasz O'Brien/active-passive"
    program.parent.mkdir()
    program.write_text("#!/bin/sh\nprintf '%s\\n' \"$@\"\n")
    program.chmod(0o755)
    words = ["azure", "up", "--", *POWERSHELL_WORDS]
    monkeypatch.setattr(sys, "argv", [str(program), *words])
    command = expand_hint_commands("`$ azure up`").strip("`")
    offline = {"POWERSHELL_TELEMETRY_OPTOUT": "1", "POWERSHELL_UPDATECHECK": "Off"}
    argv = ["pwsh", "-NoProfile", "-Command", command]
    output = subprocess.check_output(argv, env=os.environ | offline, text=True, timeout=300)
    assert output.splitlines() == words


@pytest.mark.usefixtures("windows")
def test_program_is_printed_as_powershell_runs_it(fake_program, monkeypatch):
    monkeypatch.setattr(sys, "argv", ["/Łukasz O'Brien/active-passive"])
    fake_program("active-passive", ":")
    assert get_program_command() == "& '/Łukasz O''Brien/active-passive'"
    monkeypatch.setattr(sys, "argv", [shutil.which("active-passive")])
    assert get_program_command() == "active-passive"


@pytest.mark.parametrize(
    ("command", "printed"),
    [
        ("journalctl -u app.service", "journalctl -u app.service"),
        ("chmod 755 '/a b'", "chmod 755 '/a b'"),
        ("cp '/a b' /c && reboot", "sh -c 'cp ''/a b'' /c && reboot'"),
        ("ps -o pid,comm", "sh -c 'ps -o pid,comm'"),
    ],
)
@pytest.mark.usefixtures("windows")
def test_command_for_node_is_quoted_for_powershell(command, printed):
    expected = f"`active-passive shell node1 -- {printed}`"
    assert wrap_node_commands(f"`{command}`", ["node1"]) == expected


@pytest.mark.usefixtures("windows")
def test_installation_hint_has_the_paths_of_windows(monkeypatch):
    monkeypatch.setattr(sys, "prefix", sys.base_prefix)
    assert r"`.venv\Scripts\python -m pip install '.[azure]'`" in format_install_hint("azure")


@pytest.mark.parametrize("computer", ["win32", "darwin", "Cloud Shell"])
def test_lab_is_not_advised_where_it_cannot_run(computer, run_cli, monkeypatch, tmp_path):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    if computer == "Cloud Shell":
        monkeypatch.setenv("ACC_CLOUD", "PROD")
    else:
        pretend_platform(monkeypatch, computer)
    for command, advice in [("status", " init`"), ("init", "azure plan"), ("status", "azure up")]:
        _, output, errors = run_cli(command)
        assert advice in output + errors
        assert not re.search(r"\blab\b", output + errors)


@pytest.mark.slow
@pytest.mark.wording
def test_installing_nodes_are_not_taken_for_dead_on_windows(cluster):
    """Windows reports a refused connection only after a little more than two seconds."""
    cluster.set_endpoints(load_balancer_stats=None)
    argv = [sys.executable, "-c", LATE_REFUSAL_SCRIPT, "status", "--cluster", cluster.state]
    result = subprocess.run(argv, env=os.environ | WINDOWS, capture_output=True, check=False)
    assert b"minutes to install" in b" ".join(result.stdout.split()), result


# ---- Keys and the user's name


def test_openssl_is_told_that_the_key_path_is_unicode(fake_program, tmp_path):
    """Without this variable, OpenSSL on Windows cannot open a path outside the code page."""
    openssl = shutil.which("openssl")
    fake_program("openssl", f'[ "$OPENSSL_WIN32_UTF8" ] && exec {openssl} "$@"')
    key_file = tmp_path / "Łukasz/cluster.key"
    write_key_file(key_file, "ab" * 32)
    assert decrypt_text(encrypt_text("text", key_file), key_file, b".*") == "text"


def test_warning_of_az_may_have_any_encoding(fake_program):
    fake_program("az", r"printf 'C:\\Users\\Jos\351' >&2; echo 1234")
    assert get_default_subscription() == "1234"


def test_advice_for_readable_key_names_the_private_key(tmp_path, monkeypatch):
    """In WSL, every file on a Windows drive has this mode."""
    monkeypatch.delenv("SSH_AUTH_SOCK", raising=False)
    key = make_ssh_key(tmp_path / "key", "test")
    key.chmod(0o777)
    with raises_naming(CommandError, f"`chmod 600 {key}`"):
        sign_data(key.with_suffix(".pub"), b"release")
    pretend_platform(monkeypatch, "win32")
    with raises_naming(CommandError, str(key), "Security"):
        sign_data(key.with_suffix(".pub"), b"release")


@pytest.mark.usefixtures("windows")
def test_public_key_is_not_recreated_with_the_redirection_of_powershell():
    Path("key").touch()
    with raises_naming(
        CommandError, "`ssh-keygen -y -f key | Set-Content -Encoding ascii key.pub`"
    ):
        read_public_key(Path("key"))
