"""The lab part of docs/tutorial.md on booted nodes.

tests/docs/test_tutorial.py checks the page's files and commands without a lab.
"""

import os
import subprocess
import sys

import pytest

from tests.docs.support.tutorial import (
    AZURE_HEADING,
    PROGRAM,
    list_steps,
    open_shell,
    write_program,
)
from tests.lab.support.cluster import CHECKOUT
from tests.lab.support.marks import with_no_lab


def create_checkout(directory):
    """Create a checkout whose .venv try.sh accepts as complete, because tests cannot reach PyPI."""
    subprocess.run([sys.executable, "-m", "venv", "--without-pip", directory / ".venv"], check=True)
    for name in ("agent", "deploy", "tests", "pyproject.toml"):
        (directory / name).symlink_to(CHECKOUT / name)
    write_program(directory / ".venv/bin/active-passive", PROGRAM)
    record_checksum = "cat deploy/setup.sh pyproject.toml | cksum > .venv/made-for-lab"
    subprocess.run(["sh", "-c", record_checksum], cwd=directory, check=True)


@pytest.mark.long
@pytest.mark.wording
@with_no_lab
def test_tutorial_commands_print_shown_output_in_lab(tmp_path):
    checkout = tmp_path / "checkout"
    create_checkout(checkout)
    environment = os.environ | {"HOME": str(tmp_path), "PYTHONPATH": str(CHECKOUT)}
    with open_shell(checkout, environment, tmp_path / "steps") as shell:
        for step in list_steps(end=AZURE_HEADING):
            shell.run(step)
