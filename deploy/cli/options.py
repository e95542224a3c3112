"""The options of verbs that take settings."""

import re
from collections.abc import Callable
from pathlib import Path
from typing import Any, TypeVar

import click

from deploy.cluster.settings import SETTING_FIELDS, SETTINGS_FILE, format_setting_value
from deploy.util.files import expand_user_path

CommandT = TypeVar("CommandT", bound=Callable[..., Any])


def parse_path(given: str | Path) -> Path:
    """The type of an option that names a file. No shell expands the `~` of `--to=~/site`."""
    return expand_user_path(str(given))


def all_setting_options(command: CommandT) -> CommandT:
    """Give a verb `--config` and an option for every setting."""
    return click.option(
        "--config",
        type=parse_path,
        help=f"File of settings.  [{SETTINGS_FILE}, if it is there]",
    )(setting_options(*SETTING_FIELDS)(command))


def setting_options(*names: str) -> Callable[[CommandT], CommandT]:
    """Give a verb the options of these settings."""

    def with_options(command: CommandT) -> CommandT:
        for name in reversed(names):
            command = make_setting_option(name)(command)
        return command

    return with_options


def make_setting_option(name: str) -> Callable[[CommandT], CommandT]:
    """The option of a setting. Without it the verb gets None or ()."""
    row, default = SETTING_FIELDS[name], format_setting_value(SETTING_FIELDS[name].default)
    is_list, allowed = isinstance(row.default, tuple), row.metadata["allowed"]
    bounds = f"{allowed[0]}-{allowed[-1]}" if isinstance(allowed, range) else None
    about = row.metadata["about"] + " Repeat it for more." * is_list
    return click.option(
        f"--{name.replace('_', '-')}",
        type=str if is_list else type(row.default),
        multiple=is_list,
        default=None,
        metavar="|".join(allowed) if isinstance(allowed, tuple) else bounds,
        help=about + (f"  [{default}]" if default else ""),
    )


CommandFunction = Callable[..., None]


def parse_duration(text: str) -> int:
    """A length of time like 90s, 30m, 1h or 2d, in seconds."""
    found = re.fullmatch(r"(\d{1,6})([smhd])", text)
    if not found:
        raise click.BadParameter(f"{text!r}: use a time like 90s, 30m, 1h or 2d.")
    return int(found[1]) * {"s": 1, "m": 60, "h": 3600, "d": 86_400}[found[2]]


def duration_option(usual: str) -> Callable[[CommandFunction], CommandFunction]:
    """Give a verb the option that says for how long."""
    return click.option(
        *("--for", "seconds"),
        type=parse_duration,
        default=usual,
        show_default=True,
        help="How long.",
    )


key_option = click.option(
    "--key",
    default="",
    help="File of the SSH key that signs.  [signing_key in cluster.toml; of a lab its own; else the"
    " first in ~/.ssh]",
)
