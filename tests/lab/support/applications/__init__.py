"""Clients for the applications in docs/applications.

Each module has three functions. `write(address, number)` returns once the application has confirmed
the number, or raises `OSError` or `subprocess.SubprocessError` within two seconds. `read(address)`
returns all stored numbers. `check(cluster)` asserts the other claims of the application's README
after crashes and moves.
"""

import re
import subprocess
import time
from contextlib import suppress
from importlib import import_module
from itertools import count, pairwise
from pathlib import Path

from deploy import CommandError
from deploy.cluster.settings import load_settings
from deploy.lab import LOAD_BALANCER_IP
from deploy.operations.lab.differences import choose_suite
from deploy.operations.project.init import build_example_files, create_new_files

FOLDER = Path(__file__).parents[4] / "docs/applications"
LAB_UP_COMMAND = re.compile(r"^ *active-passive lab (up\b.*?)(?: +#.*)?$", re.MULTILINE)


class Client:
    """Writes consecutive numbers, and records which were confirmed and when."""

    def __init__(self, name):
        self.name = name
        self.application = import_module(f"tests.lab.support.applications.{name}")
        self.confirmed = []
        self.numbers = count(1)

    def write(self):
        """Write the next number. If that is not confirmed, it may or may not be stored."""
        number = next(self.numbers)
        with suppress(OSError, subprocess.SubprocessError, CommandError):  # the lab may not be up
            self.application.write(LOAD_BALANCER_IP, number)
            self.confirmed.append((time.time(), number))

    def assert_no_writes_lost(self, cluster, seconds=None):
        """Wait for more confirmed writes, and assert that all confirmed numbers are stored."""
        enough = len(self.confirmed) + 5
        cluster.wait_for("written", lambda: len(self.confirmed) > enough, seconds)
        confirmed = {number for _, number in self.confirmed}
        lost = confirmed - self.application.read(LOAD_BALANCER_IP)
        assert not lost, f"lost {sorted(lost)[:5]} of {len(confirmed)}"

    def measure_gap_seconds(self, since):
        """Return the longest gap between confirmed writes that ended after `since`."""
        timestamps = [when for when, _ in self.confirmed]
        return max(end - begin for begin, end in pairwise(timestamps) if end > since)


def run(command, text="", seconds=20):
    """Run a command with `text` as its input, and return its output. Raise if it fails."""
    return subprocess.run(
        command, input=text, capture_output=True, text=True, timeout=seconds, check=True
    ).stdout


def copy_example(name, destination):
    """Create an example's files in a new directory as `init` does, and return that directory."""
    directory = destination / name
    directory.mkdir()
    create_new_files(directory, build_example_files(name))
    return directory


def list_names():
    """Return the applications that have a client."""
    return sorted(path.stem for path in Path(__file__).parent.glob("[!_]*.py"))


def read_lab_arguments(name):
    """Return the arguments of the `lab` command in the application's README."""
    text = (FOLDER / name / "README.md").read_text(encoding="utf-8")
    match = LAB_UP_COMMAND.search(text)
    assert match, f"{name}/README.md has no `active-passive lab up`"
    return match[1].split()


def list_packages(name):
    """Return the packages that the application's nodes install."""
    return load_settings(FOLDER / name / "cluster.toml", {}).service.packages


def choose_example_suite(name):
    """Return the distribution that `lab up` boots for the application."""
    return choose_suite(load_settings(FOLDER / name / "cluster.toml", {}).image)
