"""Infer the reason codes of the history entries that agents up to 0.6.0 have stored.

Nodes keep an entry for 90 days, so a recently upgraded cluster can still have such entries.
"""

import re
from collections.abc import Mapping
from typing import Any

UNIT_PATTERN = r"(?P<unit>[^\s;,)]+)"

# Both tables map a reason code to a pattern, and in each the first match wins. A message can match
# in both, and then has a reason and a cause.
CAUSE_PATTERNS = {
    "application_failed": rf"its new application failed(: its service [^:;]+: {UNIT_PATTERN})?",
    "service_failed": rf"its service (failed|did not start|was stopped): {UNIT_PATTERN}",
    "service_late": rf"its service [^:;]+: {UNIT_PATTERN}",
    "health_check_failed": r"its health check (?P<check>\S+) failed",
    "setup_failed": r"^(fetching )?(?P<file>\S+) failed \(exit code \d+\)$",
    "self_check_failed": r"fails its self-check \(exit code \d+\)$",
    "unit_not_enabled": "and not here(;|$)",
    "new_updates": "its updates are to be installed$",
    "other_first": r"(?P<node>\S+) comes first$",
    "drained": "the operator drained it$",
}
MESSAGE_PATTERNS = {
    "nobody_active": r"(?P<node>\S+) tries, but ",
    "no_majority": "sees no majority",
    "waits_for_votes": " waits for ",
    "passive": r"(?P<node>\S+) is active$",
    "gave_up": r"^(?P<node>\S+) gave the role up$",
    "release_refused": r"^generation (?P<generation>\d+): ",
    "updates_wait": "^updates wait ",
    "updating": "^(looks for updates|(?P<step>installs|restarts) (after )?updates)$",
    # A version's name can contain any text, so match after the hex digits at its end.
    "application_failed": r"[0-9a-f]{8}( failed|( up)?: (it failed on |.* failed \())",
}

MESSAGE_KEYS = ("reason", "outage", "unfit", "setup", "updates", "application_due", "refused")


def match_reason(message: str, patterns: Mapping[str, str]) -> dict[str, Any]:
    """Return the code and named groups of the first pattern that matches, or {} if none does."""
    for code, pattern in patterns.items():
        if match := re.search(pattern, message):
            fields = {name: value for name, value in match.groupdict().items() if value}
            return {"code": code, **fields}
    return {}


def infer_reason_codes(status: Mapping[str, Any]) -> dict[str, Any]:
    """Return the reason code and fields for each recognized message in an entry."""
    codes = {}
    for key in MESSAGE_KEYS:
        message = status.get(key) or ""
        reason = match_reason(message, MESSAGE_PATTERNS)
        cause = match_reason(message, CAUSE_PATTERNS)
        if reason and cause:
            codes[key] = {**reason, "cause": cause}
        elif reason:
            codes[key] = reason
        elif cause:
            codes[key] = cause
    return codes
