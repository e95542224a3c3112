"""Hands over the active role before Azure's scheduled maintenance interrupts this VM."""

import json
import logging
import math
import time
from collections.abc import Mapping
from email.utils import parsedate_to_datetime
from typing import Annotated, Any, NamedTuple

import requests

from agent.config.identity import fetch_metadata
from agent.config.nodes_info import find_node_by_vm_name
from agent.protocol.context import ClusterContext
from agent.protocol.rank import Tier
from agent.protocol.state import RolePhase
from agent.rules.effects import CycleResult
from agent.runtime.feature import Feature
from agent.util.background import BackgroundWorker
from agent.util.http_types import RequestError
from agent.util.json_codec import from_json
from agent.util.log import log_to_journal
from agent.util.paths import Paths
from agent.util.reason import Reason
from agent.util.state_file import StateFile

SCHEDULED_EVENTS_PATH = "scheduledevents?api-version=2020-07-01"
DISRUPTIVE_EVENT_TYPES = ("Freeze", "Reboot", "Redeploy", "Preempt", "Terminate")
ACTIVE_EVENT_POLL_SECONDS = 5
"""How often the active node asks at most. Azure may announce an event only 30 s ahead."""
EVENT_MARGIN_SECONDS = 5
"""The service must have stopped this long before an event, so that the node can hand over."""


class ScheduledEvent(NamedTuple):
    """An entry of Azure's Scheduled Events document, with Azure's field names."""

    EventId: Annotated[str, "EventId"]
    # A future kind of event might not use a string here.
    EventType: Annotated[Any, "EventType"]
    # "Scheduled" means that the event waits for approval or for its start time.
    EventStatus: Annotated[str, "EventStatus"]
    # The names of the affected VMs.
    Resources: Annotated[list[str], "Resources"]
    # A duration of 0 means that nothing is interrupted.
    DurationInSeconds: Annotated[Any, "DurationInSeconds"] = None
    # The earliest start, such as "Mon, 21 Sep 2026 14:28:20 GMT". It is empty after the start.
    NotBefore: Annotated[Any, "NotBefore"] = ""

    @property
    def notice_seconds(self) -> float:
        """How soon the event may start, or 0 if that is unknown."""
        try:
            return parsedate_to_datetime(str(self.NotBefore)).timestamp() - time.time()
        except (ValueError, OverflowError):
            return 0


def fetch_scheduled_events(session: requests.Session) -> list[ScheduledEvent]:
    """Return Azure's scheduled events that will interrupt a VM. Raises `RequestError`."""
    # Azure may take two minutes to answer a VM's very first request.
    document = fetch_metadata(session, SCHEDULED_EVENTS_PATH, timeout_seconds=10)
    try:
        events = from_json(list[ScheduledEvent], document["Events"] if document else [])
    except (KeyError, TypeError) as error:
        raise RequestError(
            "the Azure metadata service did not return a valid list of scheduled events"
        ) from error
    return [
        event
        for event in events
        if event.EventType in DISRUPTIVE_EVENT_TYPES and event.DurationInSeconds != 0
    ]


def approve_scheduled_events(
    session: requests.Session, events: list[ScheduledEvent], reason: str, paths: Paths
) -> None:
    """Tell Azure to start scheduled events right away, skipping those already approved."""
    approved: StateFile[list[str]] = StateFile(paths.runtime_dir / "approved.json", [], list[str])
    new_ids = [event.EventId for event in events if event.EventId not in approved.value]
    event_types = ", ".join(event.EventType for event in events)
    if not new_ids:
        return
    content = json.dumps({"StartRequests": [{"EventId": event_id} for event_id in new_ids]})
    try:
        fetch_metadata(session, SCHEDULED_EVENTS_PATH, 2, content)
        # Only the newest IDs are kept, so that the file cannot grow without limit.
        approved.save([*approved.value, *new_ids][-100:])
        logging.warning("Approved Azure's scheduled %s event because %s", event_types, reason)
        log_to_journal(f"Approved Azure's scheduled {event_types} event because {reason}")
    except (RequestError, OSError) as error:
        logging.warning(
            "Could not approve Azure's scheduled %s event, will retry: %s", event_types, error
        )


class ScheduledEventsFeature(Feature):
    """Hands the role over before Azure stops this machine, and then lets Azure go on."""

    def start_run(self) -> None:
        """Request this VM's scheduled maintenance events from Azure, in the background.

        Azure may answer late, so the event types from its last answer apply until it does.
        """
        self.fetcher: BackgroundWorker[list[ScheduledEvent]] = self.create_worker()
        # This worker tells Azure that it may start an event early.
        self.approver: BackgroundWorker[None] = self.create_worker()
        self.was_active = self.node.role != RolePhase.PASSIVE
        self.events: list[ScheduledEvent] = []
        self.announced = StateFile(self.paths.runtime_dir / "announced.json", "")
        self.event_types = ""
        self.next_request_at = math.inf
        is_read_only = not self.run_deadline  # `loader.py check` sets no deadline.
        if self.settings.scheduled_events and not is_read_only:
            self.event_types = self.announced.value
            self.request_events()
            self.collect_events(self.settings.timing.optional_wait_seconds)

    def request_events(self) -> None:
        """Ask Azure for the scheduled events, without waiting for the answer."""
        self.next_request_at = time.monotonic() + ACTIVE_EVENT_POLL_SECONDS
        self.fetcher.submit(fetch_scheduled_events)

    def is_extra_request_due(self) -> bool:
        """Return whether an active node should ask again before the main loop's next pass does."""
        if self.event_types or self.fetcher.is_pending:
            return False
        # A handover at the very end of a pass would also leave the load balancer no time to notice
        # it, because the next pass approves the event.
        last_request_at = self.run_deadline - ACTIVE_EVENT_POLL_SECONDS
        return self.next_request_at <= time.monotonic() <= last_request_at

    def collect_events(self, timeout_seconds: float) -> None:
        """Store the scheduled events that affect this VM, if Azure answers within the timeout."""
        events = self.fetcher.result(timeout_seconds)
        if isinstance(events, RequestError):
            logging.info("Could not read Azure's scheduled events: %s", events)
        elif events is not None:
            node_name = self.node.context.node_name
            self.events = [
                event for event in events if node_name in self.find_affected_nodes([event])
            ]
            self.event_types = ", ".join(sorted({event.EventType for event in self.events}))
            self.announced.save(self.event_types)

    def find_affected_nodes(self, events: list[ScheduledEvent]) -> set[str]:
        """Return the names of the nodes whose VMs the scheduled events will interrupt."""
        vm_names = [name for event in events for name in event.Resources]
        return {find_node_by_vm_name(self.node.nodes, name) for name in vm_names}

    def before_cycle(self, context: ClusterContext) -> ClusterContext:
        """Lower this node's election rank while Azure has an event scheduled for its VM."""
        self.collect_events(0)
        if not self.event_types:
            return context
        context = self.shorten_planned_stop(context)
        if context.problems.avoid_reason:
            return context
        # `is_vm_interruption_due` knows this code, so the handover does not wait for running jobs.
        message = f"Azure has scheduled a {self.event_types} event for the VM"
        reason = Reason("azure_event", message, event=self.event_types)
        return context._replace(problems=context.problems._replace(avoid_reason=reason))

    def shorten_planned_stop(self, context: ClusterContext) -> ClusterContext:
        """Return the context in which a planned stop ends before the VM is interrupted.

        A service that is frozen in the middle of its stop would go on beside its successor.
        """
        timing = context.timing
        notice_seconds = min((event.notice_seconds for event in self.events), default=0)
        seconds = min(timing.planned_stop_seconds, notice_seconds - EVENT_MARGIN_SECONDS)
        timing = timing._replace(planned_stop_seconds=max(timing.stop_seconds, int(seconds)))
        return context._replace(timing=timing)

    def after_cycle(self, result: CycleResult) -> Mapping[str, Any]:
        """Let Azure start its scheduled maintenance of this VM once the cluster can spare the node.

        That is the case when another node serves and the remaining nodes are a majority. It is also
        the case when no peer is healthy, because waiting would not help. If several nodes have
        events, the least preferred node goes first. During a stop, the node with the data keeps
        the whole notice period, because a restore may be running there.
        """
        if result.state.has_role:
            self.was_active = True
            if self.is_extra_request_due():
                self.request_events()
        context = result.context
        markers = result.view.markers
        waiting = [event for event in self.events if event.EventStatus == "Scheduled"]
        affected = self.find_affected_nodes(waiting)
        if context.stop.node and context.stop.node in affected:
            return {}
        healthy = [name for name, marker in markers.items() if marker.rank.tier <= Tier.NORMAL]
        serving = [
            name for name, marker in markers.items() if marker.is_active and marker.is_serving
        ]
        successors = [name for name in serving if name not in affected]
        more_preferred = context.order[: context.order.index(context.node_name)]
        # Count the peers that will stay up. A healthy peer has no event, because an event would
        # lower its rank. More preferred peers may have one, but they wait for this node. A peer
        # that has just booted may not vote yet (holdoff).
        remaining_voters = [
            name
            for name in {*healthy, *more_preferred}
            if name in markers and not markers[name].in_vote_holdoff
        ]
        # `was_active` stays set until the main loop's next pass (every 20 s by default). That
        # delay gives the load balancer time to notice the new active node.
        has_handed_over = (
            successors and not self.was_active and len(remaining_voters) >= context.majority
        )
        if waiting and (has_handed_over or not healthy):
            reason = f"{successors[0]} is active" if successors else "no other node can take over"
            self.events = []  # This limits approvals to one per run.
            self.approver.submit(
                lambda session: approve_scheduled_events(session, waiting, reason, self.paths)
            )
        return {}

    def finish_run(self) -> bool:
        """Wait briefly for a pending request that approves a maintenance event, and return True."""
        self.approver.result(self.settings.timing.optional_wait_seconds)
        return True
