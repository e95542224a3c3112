"""A simulated operator, who runs `python -m deploy` as a process against the fake."""

import json
import multiprocessing
import os
import signal
import subprocess
import sys
import tempfile
import threading
import time
from dataclasses import dataclass, field
from functools import cache
from multiprocessing import forkserver
from pathlib import Path
from unittest.mock import patch

from tests.azure.support.fake_azure.advice import check_advice
from tests.azure.support.fake_azure.azure import SUBSCRIPTION, TENANT, FakeAzure
from tests.azure.support.fake_azure.server import CLIENT, SECRET
from tests.support.ssh_keys import make_ssh_key

CHECKOUT = Path(__file__).resolve().parents[4]
TIMEOUT_SECONDS = 300
"""The time after which a command counts as hung. On a busy machine, `up` takes over a minute."""

SSH_KEY = "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIN7r0v4m3xkPz0Jm2m8cQwq6k1YdVtV5b0m3uH5o9Wpe me@home"
NAME = "active-passive-cluster"

FORK_SERVER = forkserver.ForkServer()
"""Forks one process per command, which saves several seconds of imports each time.

Python's default fork server is not used, because the agent's tests preload other modules in it.
"""
FORK_SERVER.set_forkserver_preload(["tests.azure.support.fake_azure.preload"])
START_LOCK = threading.Lock()


@dataclass(frozen=True)
class Outcome:
    """The exit code and the combined output of a command."""

    code: int
    output: str

    def expect_success(self):
        """Assert that the command succeeded, and return its output."""
        assert self.code == 0, self.output
        return self.output

    def expect_error(self):
        """Assert that the command failed with exit code 2, and return its output."""
        assert self.code == 2, self.output
        return self.output


@dataclass
class Operator:
    """A user with a home directory, an SSH key, Azure credentials and a cluster.toml."""

    azure: FakeAzure
    folder: Path
    certificate: Path
    environment: dict[str, str] = field(default_factory=dict)
    count: int = 0

    def __post_init__(self):
        """Create the operator's files and environment."""
        self.folder.mkdir(parents=True, exist_ok=True)
        (self.folder / "id.pub").write_text(SSH_KEY + "\n")
        for name, content in get_signing_key_files().items():
            write_private(self.folder / ".ssh" / name, content)
        self.write_settings()
        clean = {k: v for k, v in os.environ.items() if not k.startswith("AZURE_")}
        self.environment = clean | {
            "AZURE_TENANT_ID": TENANT,
            "AZURE_CLIENT_ID": CLIENT,
            "AZURE_CLIENT_SECRET": SECRET,
            "AZURE_SUBSCRIPTION_ID": SUBSCRIPTION,
            "REQUESTS_CA_BUNDLE": str(self.certificate),
            "XDG_STATE_HOME": str(self.folder / "state"),
            "HOME": str(self.folder),
            "TMPDIR": str(self.folder),
            "NO_PROXY": "127.0.0.1",
            "PYTHONPATH": str(CHECKOUT),
            "COLUMNS": "160",
        }

    @property
    def state(self):
        """The cluster's state directory."""
        return self.folder / "state" / "azure-active-passive-cluster" / NAME

    @property
    def key(self):
        """The cluster key."""
        return (self.state / "cluster.key").read_text().strip()

    def read_state(self, name):
        """Parse `nodes_info` or `endpoints` from the state directory."""
        return json.loads((self.state / f"{name}.json").read_text())

    def write_settings(self, **changed):
        """Replace cluster.toml with the test defaults plus the given settings.

        A public cluster with a service or other ports admits everybody, unless `http_from` is
        given. None omits a setting.
        """
        if changed.keys() & {"ports", "setup"} and changed.get("frontend") != "internal":
            changed.setdefault("http_from", "Internet")
        values = {
            "ssh_key": str(self.folder / "id.pub"),
            "ssh_from": f"{self.azure.url}/my-address",
            **changed,
        }
        lines = [
            f"{key} = {format_toml(value)}" for key, value in values.items() if value is not None
        ]
        (self.folder / "cluster.toml").write_text("\n".join(lines) + "\n")

    def build_arguments(self, command, *more):
        """Return the arguments of an `azure` subcommand that talks to the fake."""
        url = self.azure.url
        config = str(self.folder / "cluster.toml")
        options = ["--arm-endpoint", url, "--authority", url, "--config", config]
        return ["azure", command, *options, *more]

    def run(self, command, *more, typed=""):
        """Run an `azure` subcommand to completion, with `typed` as its standard input."""
        return self.deploy(*self.build_arguments(command, *more), typed=typed)

    def deploy(self, *argv, typed=""):
        """Run any command to completion."""
        return self.check(argv, wait_for_outcome(*self.spawn(*argv, typed=typed)))

    def check(self, argv, outcome):
        """Assert that a command gave no harmful advice, and return its outcome."""
        check_advice(self.azure, argv, outcome.output)
        return outcome

    def start(self, command, *more):
        """Start an `azure` subcommand, and return its process and its output file."""
        return self.spawn(*self.build_arguments(command, *more))

    def spawn(self, *argv, typed=""):
        """Start any command, and make it the target of `azure.kill`.

        Return its process and its output file. If `typed` is None, the input is a FIFO.
        """
        # The fake's VMs run no agent, so there is no rollout to wait for.
        if ("publish" in argv[:1] or argv[:2] == ("azure", "up")) and "--no-wait" not in argv:
            argv = (*argv, "--no-wait")
        with START_LOCK:
            self.count += 1
            typed_file = self.folder / f"input-{self.count}"
            if typed is None:
                os.mkfifo(typed_file)
            else:
                typed_file.write_text(typed)
            output = self.folder / f"output-{self.count}"
            output.touch()
            process = multiprocessing.get_context("forkserver").Process(
                target=run_deploy, args=(argv, self.environment, typed_file, output)
            )
            with patch.object(
                forkserver, "connect_to_new_process", FORK_SERVER.connect_to_new_process
            ):
                process.start()
        self.azure.kill = lambda: kill(process)
        return process, output

    def run_with_delayed_answer(self, command, question, meanwhile, answer=NAME):
        """Run an `azure` subcommand, and call `meanwhile` before answering its prompt."""
        started_at = time.monotonic()
        process, output = self.spawn(*self.build_arguments(command), typed=None)
        while not output.read_text().endswith(question):
            assert process.is_alive(), output.read_text()
            assert time.monotonic() - started_at < TIMEOUT_SECONDS, output.read_text()
            time.sleep(0.02)
        meanwhile()
        (self.folder / f"input-{self.count}").write_text(f"{answer}\n")
        return self.check(["azure", command], wait_for_outcome(process, output))

    def run_python(self, *argv):
        """Run a new Python interpreter in the operator's environment."""
        result = subprocess.run(
            [sys.executable, *argv],
            env=self.environment,
            cwd=self.folder,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=TIMEOUT_SECONDS,
            check=False,
        )
        return self.check(argv[2:], Outcome(result.returncode, result.stdout + result.stderr))


def wait_for_outcome(process, output):
    """Wait for a command to end. Kill it and raise `TimeoutError` if it hangs."""
    process.join(TIMEOUT_SECONDS)
    if process.is_alive():
        kill(process)
        raise TimeoutError(output.read_text())
    return Outcome(process.exitcode or 0, output.read_text())


@cache
def get_signing_key_files():
    """Return the contents of the release signing key and its public key, by file name."""
    with tempfile.TemporaryDirectory() as folder:
        key = make_ssh_key(Path(folder) / "id_ed25519", "me@home")
        return {path.name: path.read_bytes() for path in (key, key.with_suffix(".pub"))}


def write_private(path, content):
    """Write a file that only its owner can read, as ssh-keygen requires of private keys."""
    path.parent.mkdir(mode=0o700, exist_ok=True)
    path.write_bytes(content)
    path.chmod(0o600)


def kill(process):
    """Send SIGKILL to a process and wait until it has ended."""
    os.kill(process.pid, signal.SIGKILL)
    process.join(TIMEOUT_SECONDS)


def format_toml(value):
    """Format a value as TOML."""
    if isinstance(value, dict):
        return (
            "{"
            + ", ".join(f"{format_toml(key)} = {format_toml(one)}" for key, one in value.items())
            + "}"
        )
    if isinstance(value, list):
        return "[" + ", ".join(map(format_toml, value)) + "]"
    if isinstance(value, bool):
        return str(value).lower()
    return f'"{value}"' if isinstance(value, str) else str(value)


def run_deploy(argv, environment, typed, output):
    """Act as `python -m deploy` in the forked child, in the operator's directory."""
    os.environ.clear()
    os.environ.update(environment)
    tempfile.tempdir = None  # Python has cached the test run's directory.
    os.chdir(output.parent)
    os.dup2(os.open(typed, os.O_RDWR), 0)  # Opening a FIFO read-only would wait for a writer.
    sys.stdin = open(0, encoding="utf-8", closefd=False)  # noqa: SIM115
    descriptor = os.open(output, os.O_WRONLY)
    for stream in (1, 2):
        os.dup2(descriptor, stream)
    sys.argv = ["deploy", *argv]
    from deploy.__main__ import main  # noqa: PLC0415 - preloaded by the fork server

    sys.exit(main())
