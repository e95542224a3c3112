"""Follow the README of an example as its reader would, in the directory that `init` has filled."""

import os
import re
import sys
import textwrap
from pathlib import Path
from tempfile import TemporaryDirectory

from tests.docs.support.documents import FENCED_BLOCK
from tests.docs.support.tutorial import write_program
from tests.lab.support import applications
from tests.lab.support.cluster import CHECKOUT, run_and_check
from tests.lab.support.service_lab import ROLLOUT_SECONDS, ServiceLab

PROGRAM = f'#!/bin/sh\nPYTHONPATH={CHECKOUT} exec {sys.executable} -m deploy "$@"\n'


def create_example_lab(name, tmp_path, monkeypatch):
    """Change into a new copy of an example, and return its lab, which is not running yet."""
    directory = applications.copy_example(name, tmp_path)
    monkeypatch.chdir(directory)
    return ServiceLab(directory, applications.choose_example_suite(name))


def read_blocks(heading, page="README.md"):
    """Return the fenced code blocks between a heading of a page and the next heading."""
    _, section = re.split(rf"(?m)^#+ {re.escape(heading)}$", Path(page).read_text())
    section = re.split(r"(?m)^#+ ", section)[0]
    return [textwrap.dedent(block) for block in FENCED_BLOCK.findall(section)]


def run_block(block, node="NODE"):
    """Run shell commands that call `active-passive`, assert success, and return their output."""
    block = block.replace("NODE", node)
    with TemporaryDirectory() as directory:
        write_program(Path(directory, "active-passive"), PROGRAM)
        command = ["env", f"PATH={directory}:{os.environ['PATH']}", "sh", "-ec", block]
        output = run_and_check(command, checkout=Path.cwd(), timeout_seconds=ROLLOUT_SECONDS)
    print(f"$ {block.strip()}\n{output}", flush=True)
    return output


def stop_service(block):
    """Run a page's `stop` command, and return the node that it names."""
    return re.search(r"active-passive shell (node\d)", run_block(block))[1]


def add_settings(config, block):
    """Add the entries of each list in a block of TOML to the same list in a cluster.toml."""
    text = config.read_text()
    for key, entries in re.findall(r"(?m)^(\w+) = \[(.*)\]$", block):
        text, count = re.subn(rf"(?m)^({key} = \[.*?)\]", rf"\1, {entries}]", text)
        if not count:
            text = f"{key} = [{entries}]\n{text}"
    config.write_text(text)
