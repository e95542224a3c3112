"""Check the files and commands of docs/tutorial.md without booting a lab.

tests/lab/test_tutorial.py and tests/azure/test_tutorial.py run the commands.
"""

import os
import re
import shlex
import subprocess

import click
import pytest

from deploy.cluster.settings import load_settings
from deploy.root_command import root_command
from tests.docs.support.documents import CHECKOUT, extract_code
from tests.docs.support.examples import find_unit_errors
from tests.docs.support.tutorial import (
    FILES_HEADING,
    START_HEADING,
    Step,
    list_steps,
    matches_output,
    open_shell,
)

PAGE = "docs/tutorial.md"
CLI_ARGUMENTS = re.compile(r"(?:^|until )active-passive ((?:'[^']*'|[^|])+)")


@pytest.fixture(scope="module")
def counter_dir(tmp_path_factory):
    """Return the directory in which the page's commands have created the example's files."""
    home = tmp_path_factory.mktemp("home")
    with open_shell(home, os.environ | {"HOME": str(home)}, home / "steps") as shell:
        for step in list_steps(FILES_HEADING, START_HEADING):
            shell.run(step)
    return home / "counter"


def test_cluster_toml_is_short_and_uses_exactly_the_files_that_the_page_creates(counter_dir):
    config = counter_dir / "cluster.toml"
    assert len(config.read_text().splitlines()) <= 13
    settings = load_settings(config, {})
    service = settings.service
    names = (*service.units, *service.files.values(), *settings.secrets, config.name)
    assert {counter_dir / name for name in names} == set(counter_dir.iterdir())


def test_unit_is_valid(counter_dir):
    assert find_unit_errors("counter.service", counter_dir, CHECKOUT / "systemd")[1] == []


def test_program_and_commands_have_valid_syntax(counter_dir):
    compile((counter_dir / "counter.py").read_text(), "counter.py", "exec")
    for step in list_steps():
        subprocess.run(["sh", "-n"], input=step.commands, text=True, check=True)


def test_commands_accept_their_options():
    lines = [line for code in extract_code(PAGE) for line in CLI_ARGUMENTS.findall(code)]
    assert "azure down --disk" in lines
    for line in lines:
        command, arguments = root_command, shlex.split(line)
        while isinstance(command, click.Group):
            command = command.commands[arguments.pop(0)]
        # This raises an error for an unknown option.
        command.make_parser(click.Context(command, **command.context_settings)).parse_args(
            arguments
        )


@pytest.mark.parametrize(
    ("shown", "actual", "matches"),
    [
        ("done in 0.6 s\n", "done in 21.3 s\n", True),
        ("version ca02260d is installed\n", "version 3a7332f1\nis installed\n", True),
        ("...\nsecond\n...\n", "first\nsecond\n", True),
        ("second\n", "first\nsecond\n", False),
        ("...\nsecond\n...\nfirst\n", "first\nsecond\n", False),
        ("node2: count 3\n", "node2: count 1\n", False),
        ("node2: count 3\n", "node1: count 3\n", False),
        ("at 203.0.113.20:8080\n", "at 203.0.113.21:8080\n", False),
        ("", "a warning\n", False),
    ],
)
def test_output_comparison_ignores_only_volatile_and_omitted_parts(shown, actual, *, matches):
    assert matches_output(shown, actual) == matches


@pytest.mark.parametrize("step", [Step("false\ntrue\n", "", 0), Step("echo new\n", "old\n", 0)])
def test_shell_rejects_failed_command_and_outdated_output(step, tmp_path):
    with pytest.raises(AssertionError), open_shell(tmp_path, None, tmp_path / "steps") as shell:
        shell.run(step)
