"""Azure's scheduled events for the lab's nodes: announced by a verb, told by the metadata service.

Only told: what Azure would do then, `lab freeze`, `off` and `on` do. Rules:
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
"""The kinds, and how long before its time Azure announces one, at least."""

API_VERSIONS = ["2017-08-01", "2017-11-01", "2019-01-01", "2019-04-01", "2019-08-01", "2020-07-01"]
ENABLE_DELAY_SECONDS = 5.0
"""How long the first answer takes, which switches the events of a machine on; Azure: up to 120."""


def announce_event(file: Path, node: str, kind: str, notice_seconds: float) -> dict[str, Any]:
    """Announce an event of one machine, as Azure does for those that stand alone; the event.

    Without notice, 0 s, it has begun as soon as it is told: a host that failed.
    """
    if kind not in NOTICE_SECONDS:
        raise CommandError(f"{kind!r}: use one of {', '.join(NOTICE_SECONDS)}.")
    if not 0 <= notice_seconds <= 7 * 86400:
        raise CommandError(f"not before {notice_seconds:g} s: use 0 to {7 * 86400}, a week.")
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
    """End the node's events, as Azure does afterwards or calls them off. Gives their number."""
    before = read_events(file)
    left = [event for event in before if node not in event["Resources"]]
    write_json(file, {"events": left})
    return len(before) - len(left)


def read_events(file: Path) -> list[dict[str, Any]]:
    """The events of all nodes, as they were announced."""
    return list(read_json_object(file)["events"]) if file.exists() else []


def parse_start_requests(content: bytes) -> list[str] | None:
    """The ids of the events that a request approves, or None if it is malformed."""
    try:
        ids = [request["EventId"] for request in json.loads(content)["StartRequests"]]
    except (ValueError, KeyError, TypeError):
        return None
    return ids if ids and all(isinstance(each, str) for each in ids) else None


class ScheduledEvents:
    """What each node is told; approvals last as long as the service does."""

    def __init__(self, file: Path, enable_delay_seconds: float = ENABLE_DELAY_SECONDS) -> None:
        self._file, self._enable_delay_seconds = file, enable_delay_seconds
        self._lock = Lock()
        self._enabled: set[str] = set()
        self._started: set[str] = set()
        self._last_documents: dict[str, tuple[int, list[dict[str, Any]]]] = {}

    def enable(self, node: str) -> None:
        """The first request of a machine is what switches its events on, and is answered late."""
        with self._lock:
            late = node not in self._enabled
            self._enabled.add(node)
        if late:
            time.sleep(self._enable_delay_seconds)

    def build_document(self, node: str) -> dict[str, Any]:
        """The answer for a node. Its incarnation grows with each change."""
        with self._lock:
            events = [self._render_event(event) for event in read_events(self._file)]
            own = [event for event in events if node in event["Resources"]]
            incarnation, before = self._last_documents.get(node, (0, None))
            if own != before:
                incarnation += 1
            self._last_documents[node] = incarnation, own
        return {"DocumentIncarnation": incarnation, "Events": own}

    def _render_event(self, event: dict[str, Any]) -> dict[str, Any]:
        started = event["EventId"] in self._started or time.time() >= event["NotBefore"]
        return event | {
            "EventStatus": "Started" if started else "Scheduled",
            "NotBefore": "" if started else formatdate(event["NotBefore"], usegmt=True),
        }

    def start_events(self, node: str, ids: list[str]) -> bool:
        """Let these events begin. False if one is unknown, or another node's."""
        with self._lock:
            own = [e["EventId"] for e in read_events(self._file) if node in e["Resources"]]
            known = all(each in own for each in ids)
            self._started |= set(ids) if known else set()
        return known
