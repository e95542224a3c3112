"""Imitate Azure Scheduled Events: `lab announce` adds them, and the metadata service serves them.

Events are only announced. Use `lab freeze`, `lab off` and `lab on` to carry them out. See
learn.microsoft.com/azure/virtual-machines/linux/scheduled-events
"""

import json
import time
import uuid
from email.utils import formatdate
from pathlib import Path
from threading import Lock
from typing import Any

from deploy import CommandError
from deploy.lab import LAB_STATE_DIR
from deploy.util.files import read_json_object, write_json

EVENTS_FILE = LAB_STATE_DIR / "events.json"

NOTICE_SECONDS = {"Freeze": 900, "Reboot": 900, "Redeploy": 600, "Preempt": 30, "Terminate": 300}
"""Azure's minimum notice for each event type."""
MAX_NOTICE_SECONDS = 7 * 24 * 3600

API_VERSIONS = ["2017-08-01", "2017-11-01", "2019-01-01", "2019-04-01", "2019-08-01", "2020-07-01"]
ENABLE_DELAY_SECONDS = 5.0
"""The delay of a VM's first request, which enables Scheduled Events. Azure takes up to 120 s."""


def announce_event(file: Path, node: str, kind: str, notice_seconds: float) -> dict[str, Any]:
    """Add a scheduled event for one node to the events file, and return the event.

    The event names a single VM, as Azure's do for standalone VMs. With a notice of 0 seconds it has
    already started, as after a host failure.
    """
    if kind not in NOTICE_SECONDS:
        raise CommandError(f"Unknown event type {kind!r}. Use one of {', '.join(NOTICE_SECONDS)}.")
    if not 0 <= notice_seconds <= MAX_NOTICE_SECONDS:
        raise CommandError(
            f"--not-before must be between 0 and {MAX_NOTICE_SECONDS} seconds (one week), not"
            f" {notice_seconds:g}."
        )
    event = {
        "EventId": str(uuid.uuid4()).upper(),
        "EventType": kind,
        "ResourceType": "VirtualMachine",
        "Resources": [node],
        "NotBefore": time.time() + notice_seconds,
        "Description": "Host server is undergoing maintenance.",
        "EventSource": "Platform",
        "DurationInSeconds": 5 if kind == "Freeze" else -1,
    }
    write_json(file, {"events": [*read_events(file), event]})
    return event


def withdraw_events(file: Path, node: str) -> int:
    """Remove the node's scheduled events from the events file, and return how many there were."""
    events = read_events(file)
    remaining = [event for event in events if node not in event["Resources"]]
    write_json(file, {"events": remaining})
    return len(events) - len(remaining)


def read_events(file: Path) -> list[dict[str, Any]]:
    """Return the scheduled events of all nodes, or an empty list if the file does not exist."""
    return list(read_json_object(file)["events"]) if file.exists() else []


def parse_start_requests(content: bytes) -> list[str] | None:
    """Return the event IDs that a POST body approves, or None if the body is malformed."""
    try:
        ids = [request["EventId"] for request in json.loads(content)["StartRequests"]]
    except ValueError, KeyError, TypeError:
        return None
    return ids if ids and all(isinstance(event_id, str) for event_id in ids) else None


class ScheduledEvents:
    """The Scheduled Events endpoint's view of each node. Approvals are kept only in memory."""

    def __init__(self, file: Path, enable_delay_seconds: float = ENABLE_DELAY_SECONDS) -> None:
        self._file = file
        self._enable_delay_seconds = enable_delay_seconds
        self._lock = Lock()
        self._enabled: set[str] = set()
        self._started: set[str] = set()
        # This maps each node to the incarnation and the events that it was last sent.
        self._last_documents: dict[str, tuple[int, list[dict[str, Any]]]] = {}

    def enable(self, node: str) -> None:
        """Enable scheduled events for the node. Like Azure, delay the node's first request."""
        with self._lock:
            is_first_request = node not in self._enabled
            self._enabled.add(node)
        if is_first_request:
            time.sleep(self._enable_delay_seconds)

    def build_document(self, node: str) -> dict[str, Any]:
        """Return the node's Scheduled Events document, whose incarnation rises with each change."""
        with self._lock:
            events = [self._render_event(event) for event in read_events(self._file)]
            node_events = [event for event in events if node in event["Resources"]]
            incarnation, previous_events = self._last_documents.get(node, (0, None))
            if node_events != previous_events:
                incarnation += 1
            self._last_documents[node] = incarnation, node_events
        return {"DocumentIncarnation": incarnation, "Events": node_events}

    def _render_event(self, event: dict[str, Any]) -> dict[str, Any]:
        """Return a stored event in Azure's format, as started if it is approved or due."""
        started = event["EventId"] in self._started or time.time() >= event["NotBefore"]
        return event | {
            "EventStatus": "Started" if started else "Scheduled",
            "NotBefore": "" if started else formatdate(event["NotBefore"], usegmt=True),
        }

    def start_events(self, node: str, ids: list[str]) -> bool:
        """Start the approved events. Return False, and start none, if any is not this node's."""
        with self._lock:
            events = read_events(self._file)
            node_event_ids = {event["EventId"] for event in events if node in event["Resources"]}
            if not node_event_ids.issuperset(ids):
                return False
            self._started.update(ids)
        return True
