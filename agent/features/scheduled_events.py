"""Azure's scheduled events: maintenance and reboots of this machine."""

import json
import logging
from collections.abc import Mapping
from typing import Annotated, Any, NamedTuple

import requests

from agent.config.identity import fetch_metadata
from agent.config.nodes_info import find_node_by_vm_name
from agent.protocol.context import LocalStatus
from agent.protocol.rank import Tier
from agent.protocol.state import RolePhase
from agent.rules.effects import CycleResult
from agent.runtime.feature import Feature
from agent.util.background import BackgroundWorker
from agent.util.files import try_write_atomic, write_atomic
from agent.util.http_types import RequestError
from agent.util.json_codec import from_json, read_json
from agent.util.log import log_to_journal
from agent.util.paths import Paths
from agent.util.reason import Reason

SCHEDULED_EVENTS_PATH = "scheduledevents?api-version=2020-07-01"
DISRUPTIVE_EVENT_TYPES = ("Freeze", "Reboot", "Redeploy", "Preempt", "Terminate")


class ScheduledEvent(NamedTuple):
    """Something that Azure does to our machines, now or soon. The names are Azure's."""

    EventId: Annotated[str, "EventId"]
    EventType: Annotated[Any, "EventType"]  # perhaps no text, if it is a new kind
    # "Scheduled": it waits to be approved, or for its time
    EventStatus: Annotated[str, "EventStatus"]
    Resources: Annotated[list[str], "Resources"]  # the machines
    DurationInSeconds: Annotated[Any, "DurationInSeconds"] = None  # 0: it interrupts nothing


def fetch_scheduled_events(session: requests.Session) -> list[ScheduledEvent]:
    """The scheduled events that will interrupt a machine. Raises `Unanswered`."""
    document = fetch_metadata(
        session, SCHEDULED_EVENTS_PATH, 10
    )  # the first of all may take two minutes
    try:
        events = from_json(list[ScheduledEvent], document["Events"] if document else [])
    except (KeyError, TypeError) as error:
        raise RequestError("no scheduled events in it") from error
    return [e for e in events if e.EventType in DISRUPTIVE_EVENT_TYPES and e.DurationInSeconds != 0]


def approve_scheduled_events(
    session: requests.Session, events: list[ScheduledEvent], why: str, paths: Paths
) -> None:
    """Tell Azure not to wait any longer: once for each event, if the message arrives."""
    file = paths.runtime_dir / "approved.json"  # the events that need no second word
    known: list[str] = read_json(file) or []
    ids = [event.EventId for event in events if event.EventId not in known]
    kinds = ", ".join(event.EventType for event in events)
    if not ids:
        return
    content = json.dumps({"StartRequests": [{"EventId": each} for each in ids]})
    try:
        fetch_metadata(session, SCHEDULED_EVENTS_PATH, 2, content)
        write_atomic(file, json.dumps([*known, *ids][-100:]))
        logging.warning("%s: approved, %s", kinds, why)
        log_to_journal(f"Azure may go on with its {kinds}: {why}")
    except (RequestError, OSError) as error:
        logging.warning("%s: not approved, tried again in the next run: %s", kinds, error)


class ScheduledEventsFeature(Feature):
    """Hands the role over before Azure stops this machine, and then lets Azure go on."""

    def start_run(self) -> None:
        """Read what Azure has announced, and ask it again."""
        self.fetcher: BackgroundWorker[list[ScheduledEvent]] = self.background.create_worker()
        self.approver: BackgroundWorker[None] = self.background.create_worker()
        self.was_active = self.executor.role != RolePhase.PASSIVE
        self.events: list[ScheduledEvent] = []
        self.state_path = (
            self.paths.runtime_dir / "announced.json"
        )  # the kinds of events, for the next run
        self.event_types = ""
        if self.settings.scheduled_events and self.run_deadline:
            self.event_types = str(read_json(self.state_path) or "")
            self.fetcher.submit(fetch_scheduled_events)
            self.collect_events(self.settings.timing.optional_wait_seconds)

    def collect_events(self, patience_seconds: float) -> None:
        """Take Azure's answer. A late one counts from the next look on."""
        events, nodes = self.fetcher.result(patience_seconds), self.executor.nodes
        if isinstance(events, RequestError):
            logging.info("Scheduled events: %s", events)
        elif events is not None:
            me = self.executor.context.node_name
            self.events = [
                e for e in events if me in (find_node_by_vm_name(nodes, n) for n in e.Resources)
            ]
            self.event_types = ", ".join(sorted({event.EventType for event in self.events}))
            try_write_atomic(self.state_path, json.dumps(self.event_types))

    def before_cycle(self, condition: LocalStatus) -> LocalStatus:
        """Others should serve."""
        self.collect_events(0)
        if condition.avoid_reason or not self.event_types:
            return condition
        # The code is one of `URGENT_AVOID_CODES`, so the handover waits for no running job.
        why = Reason("azure_event", f"Azure announces {self.event_types}", event=self.event_types)
        return condition._replace(avoid_reason=why)

    def after_cycle(self, outcome: CycleResult) -> Mapping[str, Any]:
        """Approve once a run, if another node serves and stays, or if no other node can serve.

        A node that was active when the run began waits for the next run, because the load balancer
        needs time to notice the change. The nodes that stay must be a majority. If several nodes
        have events, the least preferred goes first, and the next one waits until it is back.
        """
        waiting = [event for event in self.events if event.EventStatus == "Scheduled"]
        going = {
            find_node_by_vm_name(self.executor.nodes, name)
            for event in waiting
            for name in event.Resources
        }
        members, markers = outcome.context, outcome.view.markers
        well = [name for name, marker in markers.items() if marker.rank.tier <= Tier.NORMAL]
        serving = [n for n, m in markers.items() if m.is_active and m.is_serving]
        active = [name for name in serving if name not in going]
        ahead = members.order[: members.order.index(members.node_name)]
        stay = [n for n in {*well, *ahead} if n in markers and not markers[n].in_vote_holdoff]
        served = active and not self.was_active and len(stay) >= members.majority
        if waiting and (served or not well):
            why = f"{active[0]} is active" if active else "no other node can be"
            self.events = []
            self.approver.submit(
                lambda link: approve_scheduled_events(link, waiting, why, self.paths)
            )
        return {}

    def finish_run(self) -> bool:
        """Wait for Azure's answer in a run of one look."""
        self.approver.result(self.settings.timing.optional_wait_seconds)
        return True
