"""Clients for the applications in docs/applications, used by tests/lab/test_applications.py.

Each module has three functions. `write(address, number)` returns once the application has confirmed
the number, or raises `OSError` or `subprocess.SubprocessError` within two seconds. `read(address)`
returns all stored numbers. `check(cluster)` asserts the other claims of the application's README
after crashes and moves.
"""

import re
import subprocess
from pathlib import Path

from deploy.cluster.settings import load_settings
from deploy.operations.init import build_example_files, create_new_files

FOLDER = Path(__file__).parents[4] / "docs/applications"
LAB_UP_COMMAND = re.compile(r"^ *active-passive lab (up --config .*?)(?: +#.*)?$", re.MULTILINE)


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
    assert match, f"{name}/README.md has no `active-passive lab up --config`"
    return match[1].split()


def list_packages(name):
    """Return the packages that the application's nodes install."""
    return load_settings(FOLDER / name / "cluster.toml", {}).service.packages
