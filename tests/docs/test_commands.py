"""Check the commands' help texts, and the reference that is generated from them."""

import re

import click
import pytest

from deploy.cli.options import setting_options
from deploy.root_command import COMMANDS_BY_TASK, root_command
from tests.docs.commands import REFERENCE, render_reference


def list_commands(command):
    yield command
    for subcommand in getattr(command, "commands", {}).values():
        yield from list_commands(subcommand)


@pytest.mark.parametrize("command", [*list_commands(root_command)], ids=lambda each: each.name)
def test_help_describes_command_and_options_without_truncation(command):
    context = click.Context(command, terminal_width=78)  # click uses 78 of a terminal's 80 columns.
    help_text = command.get_help(context)
    truncated_lines = [line for line in help_text.splitlines()[1:] if line.endswith("...")]
    assert truncated_lines == []
    undescribed_options = re.findall(r"^  --[a-z-]+(?: [A-Z]+)?$", help_text, re.MULTILINE)
    assert undescribed_options == []
    usage_and_description = help_text.split("Options:")[0]
    assert len(usage_and_description.splitlines()) >= 3


def read_help_sections():
    """Return the names of the commands that `--help` lists under each heading."""
    help_text = root_command.get_help(click.Context(root_command, terminal_width=78))
    sections = re.findall(r"^(\w.*):\n((?:  \w.*\n?)+)", help_text, re.MULTILINE)
    return {title: re.findall(r"^  (\S+)", rows, re.MULTILINE) for title, rows in sections}


def test_help_lists_every_command_under_exactly_one_task():
    sections = read_help_sections()
    assert list(sections) == list(COMMANDS_BY_TASK)
    listed_names = [name for names in sections.values() for name in names]
    assert sorted(listed_names) == sorted(root_command.commands)


def test_help_shows_the_first_line_of_each_commands_own_help():
    listed = {name: line for task in COMMANDS_BY_TASK.values() for name, line in task.items()}
    commands = root_command.commands.values()
    assert listed == {command.name: command.help.splitlines()[0] for command in commands}


def test_command_reference_has_same_order_as_help():
    listed_names = [name for names in read_help_sections().values() for name in names]
    reference = render_reference()
    assert re.findall(r"^## (\S+)$", reference, re.MULTILINE) == ["active-passive", *listed_names]
    assert re.findall(r"\[`(\S+)`\]\(#", reference) == listed_names


def test_command_reference_names_every_command_of_the_lab():
    named = re.findall(r"^(?:### |\| `)lab (\w+)", render_reference(), re.MULTILINE)
    assert sorted(named) == sorted(root_command.commands["lab"].commands)


@pytest.mark.wording
def test_command_reference_is_up_to_date():
    is_current = REFERENCE.read_text(encoding="utf-8") == render_reference()
    assert is_current, "docs/commands.md is outdated: run `python -m tests.docs.commands`"


@pytest.mark.parametrize(
    ("attributes", "sentences"),
    [
        ({"type": click.IntRange(1, 60)}, "The value must be between 1 and 60."),
        (
            {"type": click.IntRange(min=0), "required": True},
            "The value must be at least 0. This option is required.",
        ),
    ],
)
def test_command_reference_spells_out_ranges_and_required_options(attributes, sentences):
    option = click.Option(["--seconds"], help="How long to wait.", **attributes)
    reference = render_reference(click.Group("root", [click.Command("wait", params=[option])]))
    assert f"How long to wait. {sentences}\n" in reference


def test_command_reference_lists_nested_commands_and_omits_hidden_ones():
    params = [
        click.Argument(["node"]),
        click.Option(["--count"], default=3, show_default=True, help="Ping <node> this often."),
        click.Option(["--secret"], hidden=True),
    ]
    ping = click.Command("ping", params=params, help="Ping a node.\n\n\b\nline 1\nline 2")
    network = click.Group("network", [ping, click.Command("internal", hidden=True)])
    reference = render_reference(click.Group("root", [network]))
    assert "### network ping\n\n    active-passive network ping [OPTIONS] NODE\n" in reference
    assert "```text\nline 1\nline 2\n```" in reference
    assert "- `--count INTEGER`: Ping &lt;node> this often. Default: 3." in reference
    assert "--secret" not in reference
    assert "internal" not in reference


def test_command_reference_describes_shared_option_once_and_names_it_for_each_command():
    shared = click.Option(["--wait"], help="How long to wait.")
    different = click.Option(["--wait"], help="How long to sleep.")
    commands = [click.Command(name, params=[shared]) for name in "abc"]
    commands.append(click.Command("d", params=[different]))
    body, _, appendix = render_reference(click.Group("root", commands)).partition("## Shared")
    assert body.count("(#shared-options): `--wait`") == 3
    assert "How long to wait." not in body
    assert appendix.count("How long to wait.") == 1
    assert "How long to sleep." in body


def test_command_reference_leaves_settings_to_their_own_page():
    command = setting_options("region", "size")(click.Command("create"))
    reference = render_reference(click.Group("root", [command]))
    assert "- [Settings](settings.md): `size`, `region`\n" in reference
    assert "Azure region" not in reference
