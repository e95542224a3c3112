"""Tell operators why the agent has failed, without publishing anything secret."""

import contextlib
import difflib
import json
import os
import time
from dataclasses import replace
from typing import Any

from agent import ConfigError, UnknownIdentityError
from agent.config.identity import UNKNOWN_IDENTITY_MESSAGE, Identity
from agent.config.settings import SETTING_NAMES
from agent.protocol.marker import read_page
from agent.reporting.legacy_status import build_warning_entries
from agent.reporting.metrics import write_metrics
from agent.reporting.node_status import add_status_entries, decode_node_status
from agent.reporting.status_page import write_status_page
from agent.util.clocks import format_utc, read_boot_clock
from agent.util.containment import describe_error
from agent.util.disk_usage import list_system_disk_warnings
from agent.util.json_codec import read_json
from agent.util.paths import Paths
from agent.util.reason import Reason


def format_public_error(paths: Paths, error: Exception) -> str:
    """Return a description of an error that is safe to publish on the status page.

    It never quotes the error's message, which could contain a misplaced secret.
    """
    if isinstance(error, UnknownIdentityError):
        return UNKNOWN_IDENTITY_MESSAGE
    if isinstance(error, ConfigError):
        return format_public_config_error(paths, error)
    return describe_error(error).description


def format_public_config_error(paths: Paths, error: ConfigError) -> str:
    """Describe a configuration error without quoting the operator's text, which may be secret."""
    if error.path not in vars(paths).values():
        return "the node's configuration is invalid"
    if error.path != paths.loader_conf:
        return f"{error.path} is missing or invalid"
    # An unknown name may be a typo or a misplaced secret, so show the closest valid name instead.
    similar_settings = difflib.get_close_matches((error.setting or "").lower(), SETTING_NAMES, n=1)
    if similar_settings:
        return f"{error.path} has an error in the setting {similar_settings[0]}"
    return f"{error.path} is invalid"


def write_failure_status(paths: Paths, error: Exception) -> None:
    """Update `status.json` and the metrics to say that an error has made this node passive.

    The previous content of `status.json` is kept, including the time of the last completed election
    cycle, and only the entries about the role are overwritten. The error is worded three times: as
    why the node is passive (`reason`), why clients may not be served (`outage`), and why the node
    cannot take over (`unfit`).
    """
    previous_status: Any = None
    with contextlib.suppress(ValueError, RecursionError):
        previous_status = json.loads(read_page(paths.status))
    identity = read_json(paths.identity, Identity)
    cause = format_public_error(paths, error)
    status = decode_node_status(previous_status if isinstance(previous_status, dict) else {})
    node_name = status.node or (identity.name if identity else os.uname().nodename)
    status = replace(
        status,
        node=node_name,
        role="passive",
        codes={},
        # The boot time is used if no cycle has completed since then.
        written_at=status.written_at or format_utc(time.time() - read_boot_clock()),
        # Readers trust the status for this long after it was written, so they treat it as stale.
        fresh_seconds=0.1,
        reachable=[],
        lease_seconds=None,
    )
    reason = Reason("run_failed", f"the agent on {node_name} cannot run: {cause}")
    outage = f"No node is active, as far as {node_name} can see: {reason}"
    entries: dict[str, Any] = {
        "reason": reason,
        "outage": Reason("nobody_active", outage, cause=reason),
        "unfit": Reason("run_failed", cause),
    }
    with contextlib.suppress(OSError):
        if disk_warnings := list_system_disk_warnings(paths):  # This is the likely cause.
            entries |= build_warning_entries(disk_warnings)
    status = add_status_entries(status, entries)
    write_status_page(paths, status)
    write_metrics(paths.metrics, status)
