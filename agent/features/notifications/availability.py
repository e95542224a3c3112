"""Decide when to notify the webhook of a failover, an outage or a failed rollout.

The nodes share the last notification through their heartbeats. A message is due whenever that
notification differs from what a node sees. One node sends first, and the others follow only if they
do not hear that it has succeeded.
"""

from typing import Annotated, NamedTuple

from agent.features.notifications.messages import describe_takeover
from agent.protocol.sent_notification import SentNotification
from agent.reporting.failed_rollout import find_failed_rollout
from agent.reporting.outages import (
    LONG_OUTAGE_SECONDS,
    MIN_UPTIME_SECONDS,
    OutageTracker,
    ServingNode,
    convert_to_unix_time,
    find_serving_node,
    format_outage_length,
    sees_majority,
    update_outage_tracker,
)
from agent.rules.cycle import identify_partial_outage
from agent.rules.effects import CycleResult

FALLBACK_DELAY_CYCLES = 5
"""This is enough for one node to deliver a message, and for its peers to hear of that.

Noticing a crash, `LONG_OUTAGE_SECONDS` and this delay must together stay below a minute.
"""


class AvailabilityMessage(NamedTuple):
    """A webhook message that says whether clients are served."""

    text: Annotated[str, "text"]
    facts: Annotated[SentNotification, "told"]  # What the text says, as a record for the peers.

    @property
    def topic(self) -> str:
        """The key by which a retry of this message is recognized, even if its text has changed."""
        facts = self.facts
        outage = facts.partial_outage_id or facts.reports_outage
        return f"term {facts.term} outage {outage} {facts.failed_rollout_id}"


class AvailabilityState(NamedTuple):
    """The outages that a node has seen, and what the webhook knows of them."""

    last_sent: Annotated[SentNotification, "told"] = (
        SentNotification()
    )  # Any node may have sent it.
    tracker: Annotated[OutageTracker, "tracker"] = OutageTracker()
    # The length of a long outage that has ended, until the webhook has been notified of its end.
    unreported_outage_seconds: Annotated[float, "untold_outage"] = 0.0
    is_length_known: Annotated[bool, "length_known"] = False  # Otherwise it is a lower bound.
    # Since when the outage has differed from the one that the webhook knows of.
    changed_since: Annotated[float | None, "changed"] = None
    # Since when, on the raw monotonic clock, this node has held back a message for a peer to send.
    waiting_since: Annotated[float | None, "outdated"] = None
    due_message: Annotated[AvailabilityMessage | None, "due"] = None


def update_availability_state(
    state: AvailabilityState, result: CycleResult, *, force_resend: bool
) -> AvailabilityState:
    """Return the state after an election cycle, with the webhook message that is due, if any.

    With `force_resend`, a message is due even if nothing has changed since the last one.
    """
    state = adopt_newest_notification(state, result)
    state = track_outage_length(state, result)
    if result.cluster_outage:
        state = track_outage_change(state, result)
        message = build_outage_message(state, result, force_resend=force_resend)
    else:
        message = build_serving_message(state, result, force_resend=force_resend)
    if message is None:
        if not state.tracker.outage:  # A moment of uptime does not restart the wait.
            state = state._replace(waiting_since=None)
        return state._replace(due_message=None)
    # Hold the message back for a while, because another node may be sending the same one.
    now = result.view.observation.now_seconds
    waiting_since = now if state.waiting_since is None else state.waiting_since
    is_due = now - waiting_since >= compute_send_delay(result)
    return state._replace(waiting_since=waiting_since, due_message=message if is_due else None)


def mark_message_delivered(
    state: AvailabilityState, message: AvailabilityMessage, unix_time: float
) -> AvailabilityState:
    """Return the state after the webhook has accepted a message from this node."""
    # All nodes take the notification with the highest sequence number for the latest. The time
    # orders those of nodes that cannot hear each other, and the increment covers a slow clock.
    sequence_number = max(int(unix_time), state.last_sent.sequence_number + 1)
    return AvailabilityState(message.facts._replace(sequence_number=sequence_number), state.tracker)


def adopt_newest_notification(state: AvailabilityState, result: CycleResult) -> AvailabilityState:
    """Copy the newest webhook notification from the peers' heartbeats into `last_sent`.

    This keeps a node from repeating a notification that another node has already sent.
    """
    for heartbeat in result.view.markers.values():
        notification = heartbeat.last_notification
        if notification is None or notification.webhook_id != state.last_sent.webhook_id:
            continue
        # A node without a majority always sees an outage. If it took note that clients are served,
        # it would raise its false alarm again each time that the others had corrected it.
        if not notification.reports_total_outage and not sees_majority(result):
            continue
        if notification.sequence_number <= state.last_sent.sequence_number:
            continue
        # The peer has just sent a message, so this node's wait for one starts over.
        state = AvailabilityState(notification, state.tracker)
    return state


def track_outage_length(state: AvailabilityState, result: CycleResult) -> AvailabilityState:
    """Follow the current outage. When a long one ends, save its length for the next message."""
    outage = state.tracker.outage
    tracker = update_outage_tracker(state.tracker, result)
    if tracker.outage and state.unreported_outage_seconds:
        # The webhook has missed the last outage's end, so its readers take the two for one.
        # The next message must then say "at least". Clearing `was_start_seen` has that effect if
        # this outage becomes a long one, and clearing `is_length_known` if it stays short.
        tracker = tracker._replace(outage=tracker.outage._replace(was_start_seen=False))
        state = state._replace(is_length_known=False)
    state = state._replace(tracker=tracker)
    if not outage or not outage.is_long or tracker.outage:
        return state
    is_up_to_date = collect_current_facts(state.last_sent, result) == state.last_sent
    if is_up_to_date and not result.state.has_role:
        return state  # This node's own measurement is not worth another message.
    return state._replace(
        unreported_outage_seconds=outage.seconds,
        is_length_known=outage.was_start_seen and outage.was_end_seen,
    )


def collect_current_facts(last_sent: SentNotification, result: CycleResult) -> SentNotification:
    """Return `last_sent` with the present active node, partial outage and failed rollout."""
    facts = last_sent._replace(partial_outage_id="")
    if rollout := find_failed_rollout(result):
        facts = facts._replace(failed_rollout_id=rollout.id)
    serving = find_serving_node(result)
    if not serving:
        return facts
    if heartbeat := result.view.markers.get(serving.name):
        partial_id = heartbeat.partial_outage_id
    else:
        service = result.view.observation.service
        partial_id = identify_partial_outage(result.context, result.state, service)
    if not result.cluster_outage:
        return facts._replace(active_node=serving.name, term=serving.term, outage_began_at=None)
    if partial_id:
        return facts._replace(active_node=serving.name, partial_outage_id=partial_id)
    return facts  # Nodes take turns during a total outage, which is no news.


def track_outage_change(state: AvailabilityState, result: CycleResult) -> AvailabilityState:
    """Record since when a reported outage has been another one, such as a total outage."""
    if not state.last_sent.reports_outage:
        return state
    if collect_current_facts(state.last_sent, result) == state.last_sent:
        if state.changed_since:
            return state._replace(changed_since=None, waiting_since=None)
        return state
    return state._replace(changed_since=state.changed_since or result.view.observation.now_seconds)


def compute_send_delay(result: CycleResult) -> float:
    """Return how many seconds this node waits before it sends a webhook notification.

    All nodes see the same event. To avoid duplicates, one of them sends at once: the active node,
    or else the first reachable node. The others send later, in case it cannot reach the webhook.
    """
    context = result.context
    if serving := find_serving_node(result):
        first_sender = serving.name
    else:
        reachable_nodes = {context.node_name, *result.view.markers}
        first_sender = next(name for name in context.order if name in reachable_nodes)
    if first_sender == context.node_name:
        return 0.0
    seconds_per_cycle = context.timing.look_seconds
    return FALLBACK_DELAY_CYCLES * seconds_per_cycle


def is_too_early_to_report_recovery(state: AvailabilityState, now: float) -> bool:
    """Return whether a service that has just come up should prove itself before it is reported.

    A service in a crash loop is up for moments, so the tracker keeps an outage open until the
    service has stayed up for a while.
    """
    outage = state.tracker.outage
    up_since = state.tracker.up_since
    if outage is None:
        return False
    if state.last_sent.reports_outage or up_since is None:
        return True  # The webhook knows of the outage, and that may well stay true.
    # The webhook still believes in the previous active node. That must not last for longer than an
    # unreported outage may, so a short uptime is then enough.
    return now - outage.began_at < LONG_OUTAGE_SECONDS or now - up_since < MIN_UPTIME_SECONDS


def build_outage_message(
    state: AvailabilityState, result: CycleResult, *, force_resend: bool
) -> AvailabilityMessage | None:
    """Return the webhook message about the current outage, or None if it is short or reported."""
    outage = state.tracker.outage
    now = result.view.observation.now_seconds
    if outage is None:
        return None
    is_reported = state.last_sent.reports_outage and not force_resend
    news_since = state.changed_since if is_reported else outage.began_at
    is_long = news_since is not None and now - news_since >= LONG_OUTAGE_SECONDS
    # If the outage has overtaken an unsent message, the webhook is out of date already.
    is_overdue = state.waiting_since is not None and not state.last_sent.reports_outage
    if not is_long and not is_overdue:
        return None
    text = f"{result.cluster_outage}."
    if not sees_majority(result):
        text += " If the other nodes are running, they may be serving clients."
    message = complete_message(text, state.last_sent, result)
    began_at = state.last_sent.outage_began_at or int(convert_to_unix_time(outage.began_at, result))
    return message._replace(facts=message.facts._replace(outage_began_at=began_at))


def build_serving_message(
    state: AvailabilityState, result: CycleResult, *, force_resend: bool
) -> AvailabilityMessage | None:
    """Return the webhook message that a node serves clients, or None if there is no news."""
    serving = find_serving_node(result)
    if not serving or is_too_early_to_report_recovery(state, result.view.observation.now_seconds):
        return None
    message = complete_message(describe_recovery(state, serving), state.last_sent, result)
    has_news = message.facts != state.last_sent or state.unreported_outage_seconds
    return message if has_news or force_resend else None


def complete_message(
    text: str, last_sent: SentNotification, result: CycleResult
) -> AvailabilityMessage:
    """Return a message with this text, followed by any failed rollout that is still unreported."""
    rollout = find_failed_rollout(result)
    if rollout and rollout.id != last_sent.failed_rollout_id:
        # The reason reads "version 2 failed on node2: ...".
        text += f" The rollout of {rollout.reason}."
    return AvailabilityMessage(text, collect_current_facts(last_sent, result))


def describe_recovery(state: AvailabilityState, serving: ServingNode) -> str:
    """Return the sentences that say which node is active, and how long clients were not served."""
    last_sent = state.last_sent
    saw_takeover = state.tracker.serving_nodes == (last_sent.active_node, serving.name)
    if last_sent.reports_total_outage or state.unreported_outage_seconds:
        saw_takeover = False  # Other nodes may have had turns that were too short to notice.
    text = describe_takeover(serving.name, last_sent.active_node if saw_takeover else "")
    # A new cluster has never served clients before.
    served = "Clients are served again" if last_sent.active_node else "Clients are served"
    if last_sent.partial_outage_id:
        served = "The whole service runs again"
    if state.unreported_outage_seconds:
        precision = "about" if state.is_length_known else "at least"
        length = format_outage_length(state.unreported_outage_seconds)
        return f"{text} {served}, after an outage of {precision} {length}."
    if last_sent.reports_outage:
        return f"{text} Clients are served."  # The alarm may have come from an isolated node.
    if last_sent.active_node == serving.name and last_sent.term != serving.term:
        # The same node has won a new election, so it had stopped the service in between.
        return f"{text} {served}, after an interruption."
    return text
