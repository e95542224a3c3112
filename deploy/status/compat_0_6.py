"""Infer reason codes from the messages of agents up to 0.6.0, which do not send codes.

No other module should match the text of a node's messages. This one can be removed once upgrades
from 0.6.0 are no longer supported and the 90 days of history of such nodes have expired.
"""

import re
from collections.abc import Mapping
from typing import Any

from agent.util.clocks import format_utc

LEGACY_FRESH_PERIODS = 1.45
"""A status without `fresh_seconds` is stale after this many periods."""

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
    """Return the reason code and fields for each recognized message in an old agent's status."""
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


def infer_legacy_outage(status: Mapping[str, Any]) -> str | None:
    """Return an outage message if an old agent is active with a failed service, otherwise None."""
    has_service_failed = status["codes"].get("unfit", {}).get("code") == "service_failed"
    if has_service_failed and status["role"] == "active":
        return f"{status['node']} is active, but {status['unfit']}"
    return None


def add_fields_missing_from_old_agents(fields: dict[str, Any]) -> None:
    """Infer the status fields that agents up to 0.6.0 do not report, and add them to `fields`."""
    fields.setdefault("role_stays", infer_legacy_pin_reason(fields))
    if "codes" not in fields:
        refused = fields["release"].refused if "release" in fields else ""
        fields["codes"] = infer_reason_codes(fields | {"refused": refused})
        fields.setdefault("outage", infer_legacy_outage(fields))


def infer_legacy_pin_reason(fields: dict[str, Any]) -> str:
    """Return why failback is disabled, or "", for agents up to 0.4.0, which do not report it."""
    reasons = []
    if maintenance_until := fields.get("maintenance_until"):
        reasons.append(f"maintenance until {format_utc(maintenance_until)}")
    if fields.get("failback") == "never":
        reasons.append("failback never")
    return " and ".join(reasons)
