"""Runs `python -m deploy` against the fake, as a process, the way an operator would."""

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

from tests.azure.support.fake_azure.azure import SUBSCRIPTION, TENANT, FakeAzure
from tests.azure.support.fake_azure.server import CLIENT, SECRET
from tests.support.ssh_keys import make_ssh_key

CHECKOUT = Path(__file__).resolve().parents[4]
LIMIT_SECONDS = 300
"""Of a command that hangs: on a busy machine an `up` takes more than a minute."""

SSH_KEY = "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIN7r0v4m3xkPz0Jm2m8cQwq6k1YdVtV5b0m3uH5o9Wpe me@home"
NAME = "active-passive-cluster"

FORKS = forkserver.ForkServer()
"""A process a command, without the seconds that the first one takes.

A server of our own: Python's has loaded what the tests of the agent need.
"""
FORKS.set_forkserver_preload(["tests.azure.support.fake_azure.rehearsal"])
START = threading.Lock()


@dataclass(frozen=True)
class Outcome:
    """How a command ended."""

    code: int
    output: str

    def expect_success(self):
        """What a command said that succeeded."""
        assert self.code == 0, self.output
        return self.output

    def expect_error(self):
        """What a command said that ended with an error."""
        assert self.code == 2, self.output
        return self.output


@dataclass
class Operator:
    """Somebody with a folder, an SSH key, a sign-in and a file of settings."""

    azure: FakeAzure
    folder: Path
    certificate: Path
    environment: dict[str, str] = field(default_factory=dict)
    count: int = 0

    def __post_init__(self):
        """Set everything up."""
        self.folder.mkdir(parents=True, exist_ok=True)
        (self.folder / "id.pub").write_text(SSH_KEY + "\n")
        for name, content in signing_key().items():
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
        """The cluster's folder."""
        return self.folder / "state" / "azure-active-passive-cluster" / NAME

    @property
    def key(self):
        """The cluster's key."""
        return (self.state / "cluster.key").read_text().strip()

    def read_state(self, name):
        """What a file of the cluster's folder says: `nodes_info` or `endpoints`."""
        return json.loads((self.state / f"{name}.json").read_text())

    def write_settings(self, **changed):
        """Write the file of settings."""
        values = {
            "ssh_key": str(self.folder / "id.pub"),
            "ssh_from": f"{self.azure.url}/my-address",
            **changed,
        }
        lines = [f"{key} = {toml(value)}" for key, value in values.items()]
        (self.folder / "cluster.toml").write_text("\n".join(lines) + "\n")

    def arguments(self, verb, *more):
        """A verb of `azure` with the options that lead it to the fake."""
        url = self.azure.url
        config = str(self.folder / "cluster.toml")
        where = ["--arm-endpoint", url, "--authority", url, "--config", config]
        return ["azure", verb, *where, *more]

    def run(self, verb, *more, typed=""):
        """Run a verb of `azure` to its end, with something typed at its questions."""
        return self.deploy(*self.arguments(verb, *more), typed=typed)

    def deploy(self, *words, typed=""):
        """Run any verb to its end."""
        return ended(*self.begin(*words, typed=typed))

    def start(self, verb, *more):
        """Start a verb of `azure`."""
        return self.begin(*self.arguments(verb, *more))

    def begin(self, *words, typed=""):
        """Start any verb; `azure.kill` now means its process. `typed`: None if it comes later."""
        with START:
            self.count += 1
            typed_file = self.folder / f"input-{self.count}"
            if typed is None:
                os.mkfifo(typed_file)
            else:
                typed_file.write_text(typed)
            output = self.folder / f"output-{self.count}"
            output.touch()
            process = multiprocessing.get_context("forkserver").Process(
                target=run_deploy, args=(words, self.environment, typed_file, output)
            )
            with patch.object(forkserver, "connect_to_new_process", FORKS.connect_to_new_process):
                process.start()
        self.azure.kill = lambda: kill(process)
        return process, output

    def answer_late(self, verb, question, meanwhile, answer=NAME):
        """Run a verb that asks; what happens meanwhile happens before the answer."""
        begun = time.monotonic()
        process, output = self.begin(*self.arguments(verb), typed=None)
        while not output.read_text().endswith(question):
            assert process.is_alive(), output.read_text()
            assert time.monotonic() - begun < LIMIT_SECONDS, output.read_text()
            time.sleep(0.02)
        meanwhile()
        (self.folder / f"input-{self.count}").write_text(f"{answer}\n")
        return ended(process, output)

    def execute(self, *words):
        """Run a Python of its own, which begins in the operator's environment."""
        done = subprocess.run(
            [sys.executable, *words],
            env=self.environment,
            cwd=self.folder,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=LIMIT_SECONDS,
            check=False,
        )
        return Outcome(done.returncode, done.stdout + done.stderr)


def ended(process, output):
    """How a command that was begun ends, which it does in time."""
    process.join(LIMIT_SECONDS)
    if process.is_alive():
        kill(process)
        raise TimeoutError(output.read_text())
    return Outcome(process.exitcode or 0, output.read_text())


@cache
def signing_key():
    """The key in the operator's home that signs releases, and its public half."""
    with tempfile.TemporaryDirectory() as folder:
        key = make_ssh_key(Path(folder) / "id_ed25519", "me@home")
        return {path.name: path.read_bytes() for path in (key, key.with_suffix(".pub"))}


def write_private(path, content):
    """A file as ssh-keygen wants a private key to be."""
    path.parent.mkdir(mode=0o700, exist_ok=True)
    path.write_bytes(content)
    path.chmod(0o600)


def kill(process):
    """Kill -9, and be sure of it."""
    os.kill(process.pid, signal.SIGKILL)
    process.join(LIMIT_SECONDS)


def toml(value):
    """A value as TOML writes it."""
    if isinstance(value, dict):
        return "{" + ", ".join(f"{toml(key)} = {toml(one)}" for key, one in value.items()) + "}"
    if isinstance(value, list):
        return "[" + ", ".join(map(toml, value)) + "]"
    if isinstance(value, bool):
        return str(value).lower()
    return f'"{value}"' if isinstance(value, str) else str(value)


def run_deploy(words, environment, typed, output):
    """The child's part: be `python -m deploy` with these words, in the operator's folder."""
    os.environ.clear()
    os.environ.update(environment)
    tempfile.tempdir = None  # or it would be that of the run
    os.chdir(output.parent)
    os.dup2(os.open(typed, os.O_RDWR), 0)  # to read alone, it would wait for who writes
    sys.stdin = open(0, encoding="utf-8", closefd=False)  # noqa: SIM115
    descriptor = os.open(output, os.O_WRONLY)
    for stream in (1, 2):
        os.dup2(descriptor, stream)
    sys.argv = ["deploy", *words]
    from deploy.__main__ import main  # noqa: PLC0415 - loaded before the fork

    sys.exit(main())
