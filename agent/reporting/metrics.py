"""Publish the numbers from `status.json` as the page `metrics`, in the OpenMetrics text format."""

import json
import re
from datetime import datetime
from pathlib import Path
from typing import Any

from agent.protocol.marker import read_page
from agent.reporting.node_status import NodeStatus, ReleaseStatus
from agent.util.files import write_atomic
from agent.util.node_warning import NodeWarning

ROLE_METRICS_PATTERN = re.compile(
    r"^active_passive_(?:active|role_changes_total) (\d{1,9})$", re.MULTILINE
)
METRIC_HELP = {
    "active": "1 if this node is the active node, otherwise 0",
    "term": "Election term of this node if it is active, otherwise the highest term it voted in",
    "votes": "Number of nodes that currently vote for this node, including itself",
    "lease_seconds": "Seconds until this node's lease on the active role expires, or 0 if passive",
    "peer_seen": "1 if this node and the peer can reach each other, otherwise 0",
    "last_run_timestamp_seconds": (
        "Unix time of the agent's last election cycle, rounded down to a multiple of period_seconds"
    ),
    "release": "Number of the newest release stored on this node, or 0 if there is none",
    "release_pending": "1 if a release was rejected or is not fully applied yet, otherwise 0",
    "unfit": "1 if this node is unfit for the active role, otherwise 0. status.json has the reason",
    "served": "1 if this node sees an active node with a working service, otherwise 0",
    "no_failover": "1 if this node is active and no other node could take over, otherwise 0",
    "updates_failed": "1 if OS updates failed on this node, otherwise 0. status.json has details",
    "overdue": "1 if a recurring task keeps failing, otherwise 0. status.json has details",
    "warning": "1 for each code among this node's current warnings. status.json has the remedies",
    "disk_used_percent": "Used space on the shared disk in percent, reported by the active node",
    "last_backup_timestamp_seconds": (
        "Unix time of the last good backup, or 0 if there is none, reported by the active node"
    ),
    "role_changes": "Number of times that this node became active or passive since it booted",
}


def count_role_changes(previous_page: str, *, is_active: bool) -> int:
    """Return the previous metrics page's count of role changes, plus one if the role differs."""
    values = ROLE_METRICS_PATTERN.findall(previous_page)
    # The pattern matches the `active` gauge and then the counter. Without both, as after a boot,
    # counting starts over.
    if len(values) != 2:
        return 0
    was_active, changes = map(int, values)
    return changes if was_active == is_active else changes + 1


def format_warning_labels(warning: NodeWarning) -> str:
    """Return the labels of a warning's metric. `notify` says whether a person has to act."""
    return f'{{code="{warning.code}",notify="{json.dumps(warning.should_notify)}"}}'


def compute_metrics(
    status: NodeStatus, release: ReleaseStatus, previous_page: str
) -> dict[str, Any]:
    """Derive the value of each metric from the content of `status.json`.

    A value is a number, or a dictionary of numbers by label or suffix. Times are rounded, so that
    the page rarely has to be rewritten.
    """
    # Collect whom each node votes for, to count the votes for this one.
    candidates = [peer.candidate for peer in status.peers.values()]
    if status.vote:
        candidates.append(status.vote.candidate)
    timestamp = datetime.fromisoformat(status.written_at.replace("Z", "+00:00")).timestamp()
    is_active = status.role == "active"
    reachable = status.reachable or []
    metrics: dict[str, Any] = {
        "active": is_active,
        "term": status.term or 0,
        "votes": candidates.count(status.node),
        "lease_seconds": round(status.lease_seconds or 0),
        "peer_seen": {f'{{peer="{name}"}}': name in reachable for name in status.peers},
        "last_run_timestamp_seconds": timestamp - timestamp % status.period_seconds,
        "release": release.current_generation,
        "release_pending": release.is_pending,
        "unfit": bool(status.unfit_reason),
        "served": not status.outage,
        "no_failover": is_active and bool(status.no_failover),
        "updates_failed": status.has_os_update_failed,
        "overdue": {f'{{what="{task}"}}': bool(text) for task, text in status.overdue.items()},
        "warning": {format_warning_labels(warning): 1 for warning in status.warnings},
    }
    if status.disk_used_percent is not None:
        metrics["disk_used_percent"] = status.disk_used_percent
    if status.backup:
        metrics["last_backup_timestamp_seconds"] = status.backup.saved_at or 0
    metrics["role_changes"] = {"_total": count_role_changes(previous_page, is_active=is_active)}
    return metrics


def write_metrics(path: Path, status: NodeStatus) -> None:
    """Render the node's status as OpenMetrics text, and write it to `path` if it has changed."""
    if status.release is None:  # No cycle has completed since the boot.
        return
    previous_page = read_page(path)
    page = ""
    for name, value in compute_metrics(status, status.release, previous_page).items():
        samples = value if isinstance(value, dict) else {"": value}
        metric_type = "counter" if "_total" in samples else "gauge"
        page += f"# TYPE active_passive_{name} {metric_type}\n"
        page += f"# HELP active_passive_{name} {METRIC_HELP[name]}.\n"
        for suffix, number in samples.items():
            page += f"active_passive_{name}{suffix} {int(number)}\n"
    page += "# EOF\n"
    if page != previous_page:
        write_atomic(path, page)
