"""Run under the systemd unit of an agent up to 0.6.0, until the installer has replaced it."""

import os

from agent.util.files import read_optional_text
from agent.util.paths import Paths


def has_oneshot_unit(paths: Paths) -> bool:
    """Return whether the unit kills the agent so soon that only one cycle fits into a pass."""
    return "Type=oneshot" in (read_optional_text(paths.agent_unit) or "")


def has_systemd_watchdog() -> bool:
    """Return whether systemd kills a hung agent. Without that, the agent exits after each pass."""
    return "WATCHDOG_USEC" in os.environ
