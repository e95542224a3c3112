"""Codes for the sentences of nodes that send none: their agent is of 0.6.0 or older.

Only this file looks for words in what a node says. It can go once upgrades from 0.6.0 are no longer
promised, and its nodes' histories, which last 90 days, are over.
"""

import re
from collections.abc import Mapping
from typing import Any

UNIT_PATTERN = r"(?P<unit>[^\s;,)]+)"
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
    # Behind the digits at the end of a version: its name may have any words.
    "application_failed": r"[0-9a-f]{8}( failed|( up)?: (it failed on |.* failed \())",
}
"""Of each kind, the first that fits counts. A sentence may also have a cause."""


def match_reason(sentence: str, patterns: Mapping[str, str]) -> dict[str, Any]:
    """The code and the parts of the first pattern that fits."""
    for code, pattern in patterns.items():
        if fits := re.search(pattern, sentence):
            parts = {name: part for name, part in fits.groupdict().items() if part}
            return {"code": code, **parts}
    return {}


def infer_reason_codes(said: Mapping[str, Any]) -> dict[str, Any]:
    """The codes of what a node says, by the names of its sentences."""
    codes = {}
    for name in ("reason", "outage", "unfit", "setup", "updates", "application_due", "refused"):
        sentence = said.get(name) or ""
        outer, cause = (
            match_reason(sentence, MESSAGE_PATTERNS),
            match_reason(sentence, CAUSE_PATTERNS),
        )
        if outer or cause:
            codes[name] = {**outer, "cause": cause} if outer and cause else outer or cause
    return codes


def infer_legacy_outage(said: Mapping[str, Any]) -> str | None:
    """Why clients get nothing from an active node whose agent does not say it."""
    has_failed = said["codes"].get("unfit", {}).get("code") == "service_failed"
    is_active = has_failed and said["role"] == "active"
    return f"{said['node']} is active, but {said['unfit']}" if is_active else None
