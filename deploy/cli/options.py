"""Click options and argument types that several commands share."""

import re
from collections.abc import Callable
from pathlib import Path
from typing import Any

import click

from agent.config.settings import format_setting_value
from deploy.cluster.settings import SETTING_FIELDS, SETTINGS_FILE
from deploy.util.files import expand_user_path

CommandFunction = Callable[..., None]

SECONDS_PER_UNIT = {"s": 1, "m": 60, "h": 3600, "d": 86_400}


def parse_path(value: str | Path) -> Path:
    """Convert an argument to a path and expand `~`, which shells leave alone in `--to=~/site`."""
    return expand_user_path(str(value))


def parse_duration(text: str) -> int:
    """Convert a duration such as 90s, 30m, 1h or 2d to seconds."""
    match = re.fullmatch(r"(\d{1,6})([smhd])", text)
    if not match:
        raise click.BadParameter(
            f"{text!r} is not a valid duration. Use a value such as 90s, 30m, 1h or 2d."
        )
    count, unit = match.groups()
    return int(count) * SECONDS_PER_UNIT[unit]


def make_argument_type(name: str, parse: Callable[[Any], Any]) -> Any:
    """Return a click type that converts values with `parse` and appears as `name` in the help."""
    argument_type = click.types.FuncParamType(parse)
    argument_type.name = name
    return argument_type


PATH_TYPE = make_argument_type("path", parse_path)
DURATION_TYPE = make_argument_type("duration", parse_duration)


def all_setting_options[CommandT: Callable[..., Any]](command: CommandT) -> CommandT:
    """Add `--config` and one option per cluster setting to a command."""
    add_settings = setting_options(*SETTING_FIELDS)
    add_config = click.option(
        "--config", type=PATH_TYPE, help=f"Settings file. Default: {SETTINGS_FILE}, if it exists."
    )
    return add_config(add_settings(command))


def setting_options[CommandT: Callable[..., Any]](*names: str) -> Callable[[CommandT], CommandT]:
    """Return a decorator that adds one option for each named cluster setting to a command."""

    def add_options(command: CommandT) -> CommandT:
        for name in reversed(names):
            command = make_setting_option(name)(command)
        return command

    return add_options


def make_setting_option[CommandT: Callable[..., Any]](name: str) -> Callable[[CommandT], CommandT]:
    """Return the click option for a cluster setting. Its value is None or () if it is omitted."""
    field = SETTING_FIELDS[name]
    is_list = isinstance(field.default, tuple)

    allowed = field.metadata["allowed"]
    metavar = None
    if isinstance(allowed, tuple):
        metavar = "|".join(allowed)
    elif isinstance(allowed, range):
        metavar = f"{allowed[0]}-{allowed[-1]}"

    help_text = field.metadata["about"]
    if is_list:
        help_text += " May be repeated."
    if default := format_setting_value(field.default):
        help_text += f" Default: {default}."

    return click.option(
        f"--{name.replace('_', '-')}",
        type=str if is_list else field.metadata["type"],
        multiple=is_list,
        default=None,
        metavar=metavar,
        help=help_text,
    )


def duration_option(default: str, help_text: str) -> Callable[[CommandFunction], CommandFunction]:
    """Return a `--for` option that passes a duration to a command as `seconds`."""
    return click.option(
        "--for",
        "seconds",
        type=DURATION_TYPE,
        default=default,
        show_default=True,
        help=help_text,
    )


key_option = click.option(
    "--key",
    default="",
    help="Your SSH key file. Every change to the cluster is signed with this key, so that the nodes"
    " can verify who made it. Default: the signing_key setting in cluster.toml, or else your"
    " default key in ~/.ssh. A lab has its own key.",
)


leave_data_option = click.option(
    "--leave-data",
    is_flag=True,
    help="Do not ask, even if the active node has data in a directory that cluster.toml does not"
    " list. That data stays behind.",
)


no_wait_option = click.option(
    "--no-wait",
    is_flag=True,
    help="Exit as soon as the release is published. Exit code 0 then does not mean that the release"
    " is in effect.",
)
