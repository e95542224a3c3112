"""Defines a node's settings, and reads them from `loader.conf`."""

import re
from collections.abc import Mapping
from dataclasses import Field, dataclass, field, fields
from pathlib import Path
from typing import Any, TypeVar

from agent import ConfigError
from agent.config.timing import (
    BASE_TIMING_SETTINGS,
    Timing,
    choose_default_cycle_seconds,
    derive_timing,
)
from agent.util.files import read_required_text
from agent.util.string_enum import StringEnum

SettingValue = TypeVar("SettingValue")
DEFAULT_PLANNED_STOP_SECONDS = 60
DEFAULT_FAILURE_STOP_SECONDS = 10  # A hung service uses all of this time, while clients wait.
SINGLE_LINE_PATTERN = r"[^\x00-\x1f\x7f]*"
# Text that was copied from a web page may have no-break or zero-width spaces.
CONF_BLANKS = " \t\r\f\v\xa0\u2007\u2009\u200b\u202f\u2060\u3000\ufeff"
# A semicolon can be part of a URL, so it begins a comment only after a blank.
CONF_COMMENT_PATTERN = re.compile(f"(#|^;|[{CONF_BLANKS}];).*")


class Delivery(StringEnum):
    """How a changed setting reaches a cluster. The values appear in the manual."""

    AT_ONCE = "at once"  # A node uses the value as soon as it has the release.
    ROLLOUT = "by a rollout"  # One node at a time writes the value to `loader.conf`, on trial.
    AZURE = "by `azure up`"  # The setting describes Azure resources that can be changed.
    FIRST_BOOT = "to new VMs"  # A VM keeps the value that it was created with.
    CREATION = "to a new cluster"  # The value is fixed when the cluster is created.
    NONE = "on your computer"  # The cluster does not need the value.


def define_setting(
    default: SettingValue,
    help_text: str,
    allowed: range | tuple[str, ...] | str | re.Pattern[str] = SINGLE_LINE_PATTERN,
    hint: str = "",
    *,
    delivery: Delivery,
) -> SettingValue:
    """Return a dataclass field that carries a setting's whole declaration.

    `allowed` is a range of numbers, a tuple of choices or a regular expression. `hint` describes
    the allowed values in error messages, and is generated for ranges and choices. A number has
    the default None if omitting it means something that no value can express.
    """
    if isinstance(default, bool):
        allowed = ("true", "false")
    if isinstance(allowed, range):
        hint = hint or f"a number from {allowed[0]} to {allowed[-1]}"
    elif isinstance(allowed, tuple):
        hint = " or ".join(allowed)
    hint = hint or "one line of text"
    metadata = {"about": help_text, "allowed": allowed, "use": hint, "delivery": delivery}
    value_type = int if default is None else type(default)
    return field(default=default, metadata={**metadata, "type": value_type})


@dataclass(frozen=True)
class SharedSettings:
    """The settings that operators write in `cluster.toml` and that the agent reads.

    The command-line options, the content and validation of releases, and the manual's table of
    settings all follow from these declarations.
    """

    peer_address: str = define_setting(
        "public",
        "Which addresses the nodes use for each other.",
        ("public", "private"),
        delivery=Delivery.AT_ONCE,
    )
    scheduled_events: bool = define_setting(
        default=True,
        help_text="Whether a node hands over before Azure stops its VM.",
        delivery=Delivery.AT_ONCE,
    )
    cluster_port: int = define_setting(
        80,
        "Port where the nodes serve the probe, their heartbeats and their status. With a service,"
        " the default is 8001. A port other than 80 must not be in `ports`.",
        range(1, 65_536),
        delivery=Delivery.CREATION,
    )
    start_seconds: int = define_setting(
        60, "How long your service may take to start.", range(1, 3601), delivery=Delivery.ROLLOUT
    )
    stop_seconds: int | None = define_setting(
        None,
        "How long your service may take to stop. By default, it has"
        f" {DEFAULT_PLANNED_STOP_SECONDS} s in a planned move, and"
        f" {DEFAULT_FAILURE_STOP_SECONDS} s after a failure.",
        range(1, 61),
        delivery=Delivery.ROLLOUT,
    )
    health_seconds: int = define_setting(
        5, "How long a health check may take.", range(1, 61), delivery=Delivery.ROLLOUT
    )
    unhealthy_after: int = define_setting(
        3,
        "Failed rounds of health checks after which a node is unhealthy.",
        range(1, 101),
        delivery=Delivery.ROLLOUT,
    )
    healthy_after: int = define_setting(
        2,
        "Passed rounds of health checks after which a node is healthy again.",
        range(1, 101),
        delivery=Delivery.ROLLOUT,
    )
    unhealthy: str = define_setting(
        "stay",
        "What an unhealthy active node does if no other node can take over.",
        ("stay", "stop"),
        delivery=Delivery.ROLLOUT,
    )

    @property
    def planned_stop_seconds(self) -> int:
        """How long the service may take to stop in a planned move."""
        return self.stop_seconds or DEFAULT_PLANNED_STOP_SECONDS

    @property
    def failure_stop_seconds(self) -> int:
        """How long the service may take to stop when it or its node has failed."""
        return self.stop_seconds or DEFAULT_FAILURE_STOP_SECONDS


@dataclass(frozen=True)
class AgentSettings(SharedSettings):
    """All the settings in a node's `loader.conf`."""

    timing: Timing = field(default=derive_timing(20, 2, 5))
    bootstrap_url: str = ""  # Releases are downloaded from this URL, unless it is empty.


SHARED_SETTING_FIELDS = {setting.name: setting for setting in fields(SharedSettings)}
REMOVED_SETTING = "wait_for_stop"
"""An installed `loader.conf`, or the custom data of a VM, can still have this setting."""
SETTING_NAMES = (*BASE_TIMING_SETTINGS, "bootstrap_url", *SHARED_SETTING_FIELDS)
"""The names of all settings that `loader.conf` may contain."""

MAX_STOP_SECONDS = SHARED_SETTING_FIELDS["stop_seconds"].metadata["allowed"][-1]


def list_shared_settings(*deliveries: Delivery) -> tuple[str, ...]:
    """Return the names of the agent's settings that reach a node in one of the given ways."""
    return tuple(
        name
        for name, setting in SHARED_SETTING_FIELDS.items()
        if setting.metadata["delivery"] in deliveries
    )


def format_setting_value(value: object) -> str:
    """Format a setting's value as it is written in `loader.conf` and in `--help`."""
    if value is None:
        return ""
    if isinstance(value, tuple):
        return ", ".join(value)
    if isinstance(value, bool):
        return str(value).lower()
    if isinstance(value, float):
        return format(value, "g")
    return str(value)


def is_allowed_text(setting: "Field[Any]", text: str) -> bool:
    """Return whether a text spells one of a setting's allowed values."""
    allowed = setting.metadata["allowed"]
    if isinstance(allowed, range):
        return bool(re.fullmatch("0|[1-9][0-9]{0,8}", text)) and int(text) in allowed
    if isinstance(allowed, tuple):
        return text in allowed
    return bool(re.fullmatch(allowed, text))


def find_setting_error(values: Mapping[str, Any]) -> str | None:
    """Return what is wrong with a release's settings, or None. Unknown settings are ignored."""
    for name, setting in SHARED_SETTING_FIELDS.items():
        if name not in values:
            continue
        value = values[name]
        has_right_type = type(value) is setting.metadata["type"]
        if not has_right_type or not is_allowed_text(setting, format_setting_value(value)):
            return f"{name} must be {setting.metadata['use']}"
    return None


def parse_setting_value(setting: "Field[Any]", text: str) -> Any:
    """Convert a setting's text to its type. Raises `ConfigError` if the value is not allowed."""
    if not is_allowed_text(setting, text):
        allowed_values = setting.metadata["use"]
        raise ConfigError(
            f"{setting.name} = {text} is not valid. Use {allowed_values}.", setting=setting.name
        )
    if isinstance(setting.default, str):
        return text
    return text == "true" if isinstance(setting.default, bool) else int(text)


def strip_conf_line(line: str) -> str:
    """Return a line of `loader.conf` without its comment and the surrounding blanks."""
    return CONF_COMMENT_PATTERN.sub("", line).strip(CONF_BLANKS)


def split_conf_line(line: str) -> tuple[str, str]:
    """Return the name and the value in a line of `loader.conf`, split at the first "=" or ":"."""
    name, _, value = re.sub("[=:]", "=", strip_conf_line(line), count=1).partition("=")
    return name.strip(CONF_BLANKS), value.strip(CONF_BLANKS)


def parse_conf_text(conf: str) -> dict[str, str]:
    """Parse the text of `loader.conf` into unconverted values by name. Raises `ConfigError`.

    health.sh and the installer of `[service]` read this file too, and must accept the same syntax.
    """
    texts: dict[str, str] = {}
    lines = [line for line in map(strip_conf_line, conf.split("\n")) if line]
    if lines and lines[0] != "[loader]":
        raise ConfigError(f"the file must begin with the line [loader], not {lines[0][:80]!r}.")
    for line in lines[1:]:
        name, value = split_conf_line(line)
        if name.lower() == REMOVED_SETTING:
            continue
        if name.lower() in {"[loader]", *texts}:
            raise ConfigError(f"{name} appears twice. Remove one of the two lines.", setting=name)
        if name.lower() not in SETTING_NAMES:
            valid_names = f"{', '.join(SETTING_NAMES[:-1])} and {SETTING_NAMES[-1]}"
            raise ConfigError(
                f"{name[:80]!r} is not a known setting. Valid settings are {valid_names}.",
                setting=name,
            )
        texts[name.lower()] = value
    return texts


def build_agent_settings(texts: Mapping[str, str]) -> AgentSettings:
    """Convert raw values into settings, using defaults for the rest. Raises `ConfigError`."""

    def parse_number(name: str, default: float) -> float:
        try:
            return float(texts.get(name, default))
        except ValueError:
            raise ConfigError(
                f"{name} must be a number, not {texts[name]!r}.", setting=name
            ) from None

    # The agent works in periods, and starts an election cycle every `look_seconds`. These two and
    # the longest tolerated VM pause are parsed first, because the timing is derived from them.
    period = parse_number("period_seconds", AgentSettings.timing.period_seconds)
    cycle = parse_number("look_seconds", choose_default_cycle_seconds(period))
    timing = derive_timing(
        period, cycle, parse_number("pause_seconds", AgentSettings.timing.pause_seconds)
    )
    url = texts.get("bootstrap_url", "")
    if url.startswith(("'", '"')):  # Operators know such quotes from cluster.toml.
        url = url[1:].removesuffix(url[0])
    values = {
        name: parse_setting_value(setting, texts[name])
        for name, setting in SHARED_SETTING_FIELDS.items()
        if name in texts
    }
    return AgentSettings(timing=timing, bootstrap_url=url.rstrip("/"), **values)


def read_agent_settings(path: Path) -> AgentSettings:
    """Return the settings in a `loader.conf`, or the defaults if it is missing.

    Raises `ConfigError` if the file is invalid.
    """
    if not path.exists():
        return AgentSettings()
    text = read_required_text(path, "Save the settings as a UTF-8 text file.")
    try:
        return build_agent_settings(parse_conf_text(text))
    except ConfigError as error:
        raise ConfigError(f"{path}: {error}", path=path, setting=error.setting) from error
