"""Derive the keys of `status.json` that are older than its list of warnings.

The one older file, `disk_warnings`, comes from disk.py, which also runs while the agent does not.
"""

from collections.abc import Sequence
from typing import Any

from agent.util.node_warning import NodeWarning
from agent.util.reason import Reason

KILLED_STOP_KEY_SECONDS = 86_400
OVERDUE_CODES = {
    "orders": "release_site_unreachable",
    "messages": "notifications_undelivered",
    "updates": "updates_overdue",
    "packages": "packages_kept_back",
    "support": "os_unsupported",
}
"""The code of the warning for each recurring task, by the task's key in `overdue`."""


def build_warning_entries(warnings: Sequence[NodeWarning]) -> dict[str, Any]:
    """Return the key `warnings` of `status.json`, and the two older keys that repeat it as text.

    Existing scripts expect the overdue recurring tasks under `overdue`, by task name, and all other
    warnings in the one string `warning`.
    """
    text_by_code = {warning.code: str(warning) for warning in warnings}
    others = [warning for warning in warnings if warning.code not in OVERDUE_CODES.values()]
    return {
        "warnings": tuple(warnings),
        "warning": "; ".join(map(str, others)),
        "overdue": {task: text_by_code.get(code, "") for task, code in OVERDUE_CODES.items()},
    }


def build_killed_stop_entry(reason: Reason, age_seconds: float) -> dict[str, Reason]:
    """Return the key `killed_stop`, which lasts a day, unlike the warning `stop_killed`."""
    return {"killed_stop": reason} if age_seconds < KILLED_STOP_KEY_SECONDS else {}
