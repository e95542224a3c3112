"""Boot a lab from a `[service]` table in tests/lab/services, and use the service as a client.

Each directory there has a file `client` with two shell functions, which run on the active node:
`store WORD` and `load`, which prints all stored words.
"""

import shutil
import subprocess
import sys
from contextlib import contextmanager
from pathlib import Path

from deploy.cluster.settings import load_settings
from deploy.lab import LAB_STATE_DIR
from tests.lab.support.cluster import CHECKOUT, BootedLab, boot_lock, run_and_check
from tests.lab.support.defaults import add_init_settings
from tests.lab.support.disk_lab import SLOW_SECONDS

SERVICES_DIR = Path(__file__).parents[1] / "services"
POSTGRESQL_BY_SUITE = {"bookworm": "15", "trixie": "17", "jammy": "14", "noble": "16"}
SERVICE_IN_CI = "redis"
ROLLOUT_SECONDS = 900


def list_services():
    return sorted(path.name for path in SERVICES_DIR.iterdir())


def list_packages(name):
    return load_settings(SERVICES_DIR / name / "cluster.toml", {}).service.packages


def start_command(*args, checkout=CHECKOUT):
    """Start `python -m deploy`, whose output the caller reads."""
    command = ["timeout", str(ROLLOUT_SECONDS), sys.executable, "-u", "-m", "deploy", *args]
    return subprocess.Popen(
        command,
        cwd=checkout,
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
    )


def run_slow_command(*args, code=0, checkout=CHECKOUT):
    """Run a command that may wait for a rollout, assert its exit code, and return its output."""
    output = run_and_check([sys.executable, "-m", "deploy", *args], code, checkout, ROLLOUT_SECONDS)
    print(output, flush=True)
    return output


class ServiceLab(BootedLab):
    """A lab whose nodes run the service that a directory describes."""

    def __init__(self, directory, suite="", period_seconds=20):
        self.config = directory / "cluster.toml"
        add_init_settings(self.config)
        port = load_settings(self.config, {}).cluster_port
        super().__init__(3, period_seconds, 2, demo=True, suite=suite, port=port, poll_seconds=0.3)

    @contextmanager
    def run(self, checkout=CHECKOUT, options=()):
        """Boot the lab, and yield once node1 is active. No two nodes may ever be active."""
        options = (*options, f"--suite={self.suite}", f"--period-seconds={self.period_seconds}")
        with boot_lock():
            self.boot_output = run_slow_command(
                "lab", "up", f"--config={self.config}", *options, checkout=checkout
            )
        self.start_sampling()
        try:
            if checkout == CHECKOUT:  # An old cluster must have only releases of its own version.
                self.set_patch_window()
            self.fail_back()
            yield self
            self.wait_for("enough samples of a short test", self.has_enough_samples)
        finally:
            self.stop_sampling()
        self.assert_never_two()

    def edit(self, old, new):
        text = self.config.read_text()
        assert old in text
        self.config.write_text(text.replace(old, new))

    def start_publishing(self):
        return start_command("publish", f"--cluster={LAB_STATE_DIR}", f"--config={self.config}")

    def publish(self, code=0):
        options = (f"--cluster={LAB_STATE_DIR}", f"--config={self.config}")
        return run_slow_command("publish", *options, code=code)

    def wait_until_active(self, *candidates):
        """Wait until one of the candidates is the active node, and return its name."""
        found = set()

        def is_active():
            found.update(self.get_active_nodes() & set(candidates))
            return found

        self.wait_for(f"one of {candidates} active", is_active, SLOW_SECONDS)
        return found.pop()

    def fail_back(self):
        self.wait_for("node1 active", self.try_fail_back, SLOW_SECONDS)

    def call_client(self, node, command):
        client = self.config.with_name("client").read_text()
        return self.shell(node, "sh", "-ec", f"{client}\n{command}")

    def store(self, node, word):
        self.call_client(node, f"store {word}")

    def load(self, node):
        return set(self.call_client(node, "load").split())


def copy_service(name, destination, suite="", period_seconds=20):
    """Return a lab, not yet running, for a copy of one of the services."""
    lab = ServiceLab(
        shutil.copytree(SERVICES_DIR / name, destination / name), suite, period_seconds
    )
    text = lab.config.read_text()
    lab.config.write_text(text.replace("@POSTGRESQL@", POSTGRESQL_BY_SUITE.get(lab.suite, "18")))
    return lab
