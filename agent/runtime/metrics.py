"""The page `metrics`: the numbers of `status.json` in the OpenMetrics text format."""

import re
from collections.abc import Mapping
from datetime import datetime
from pathlib import Path
from typing import Any

from agent.protocol.marker import read_page
from agent.util.files import write_atomic

ROLE_METRICS_PATTERN = re.compile(
    r"^active_passive_(?:active|role_changes_total) (\d{1,9})$", re.MULTILINE
)
METRIC_HELP = {
    "active": "1 on the active node",
    "term": "Number of this tenure, or of the greatest one that this node voted for",
    "votes": "Nodes that have promised their vote to this one, itself among them",
    "lease_seconds": "How long this node could stay active without another vote",
    "peer_seen": "1 while this node and that one see each other",
    "last_run_timestamp_seconds": "The tick at which the agent's last run was due",
    "release": "Generation of the release that this node holds, 0 for none",
    "release_pending": "1 while this node does not run all that its release brings",
    "unfit": "1 while this node could not serve; status.json says why",
    "served": "1 while clients get what they want, as far as this node knows",
    "updates_failed": "1 while this node lacks updates that were due; status.json says why",
    "overdue": "1 for what has not happened for too long; status.json says what to do",
    "disk_used_percent": "How full the disk is that goes with the role, on the active node",
    "role_changes": "How often this node became active or passive since it was booted",
}


def compute_metrics(status: Mapping[str, Any], last_page: str) -> dict[str, Any]:
    """The number of each metric, or its numbers by label, rounded so that they change rarely.

    `last_page` has the count of role changes so far.
    """
    me, peers, release = status["node"], status["peers"], status["release"]
    candidates = [peer["votes_for"] for peer in peers.values()]
    candidates.append((status["vote"] or {}).get("candidate"))
    at = datetime.fromisoformat(status["at"].replace("Z", "+00:00")).timestamp()
    used = status.get("disk_used_percent")
    active = status["role"] == "active"
    counts = ROLE_METRICS_PATTERN.findall(last_page)
    was_active, changes = map(int, counts if len(counts) == 2 else (active, 0))
    return {
        "active": active,
        "term": status["term"],
        "votes": candidates.count(me),
        "lease_seconds": round(status["lease_seconds"] or 0),
        "peer_seen": {f'{{peer="{name}"}}': name in status["reachable"] for name in peers},
        "last_run_timestamp_seconds": at - at % status["period_seconds"],
        "release": release["held"],
        "release_pending": release["pending"],
        "unfit": bool(status["unfit"]),
        "served": not status.get("outage"),
        "updates_failed": status.get("updates_failed", False),
        "overdue": {
            f'{{what="{name}"}}': bool(told) for name, told in status.get("overdue", {}).items()
        },
        **({} if used is None else {"disk_used_percent": used}),
        "role_changes": {"_total": changes + (was_active != active)},
    }


def write_metrics(path: Path, status: Mapping[str, Any]) -> None:
    """Write the page if it has changed. Raises `OSError`."""
    page, last_page = "", read_page(path)
    for name, value in compute_metrics(status, last_page).items():
        samples = value if isinstance(value, dict) else {"": value}
        kind = "counter" if "_total" in samples else "gauge"
        page += f"# TYPE active_passive_{name} {kind}\n"
        page += f"# HELP active_passive_{name} {METRIC_HELP[name]}.\n"
        for label, number in samples.items():
            page += f"active_passive_{name}{label} {int(number)}\n"
    if (page := f"{page}# EOF\n") != last_page:
        write_atomic(path, page)
