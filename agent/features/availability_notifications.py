"""Decide when to notify the webhook of a failover, an outage or a failed rollout.

The nodes share the last notification through their heartbeats. A message is due whenever that
notification differs from what a node sees. One node sends first, and the others follow only if they
do not hear that it has succeeded.
"""

from typing import Annotated, NamedTuple

from agent.features.notification_messages import describe_takeover
from agent.protocol.sent_notification import SentNotification
from agent.reporting.failed_rollout import find_failed_rollout
from agent.reporting.outages import (
    LONG_OUTAGE_SECONDS,
    MIN_UPTIME_SECONDS,
    Outage,
    OutageTracker,
    ServingNode,
    convert_to_unix_time,
    find_serving_node,
    format_outage_length,
    sees_majority,
    update_outage_tracker,
)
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
        return f"term {facts.term} outage {facts.reports_outage} {facts.failed_rollout_id}"


class AvailabilityState(NamedTuple):
    """The outages that a node has seen, and what the webhook knows of them."""

    last_sent: Annotated[SentNotification, "told"] = (
        SentNotification()
    )  # Any node may have sent it.
    tracker: Annotated[OutageTracker, "tracker"] = OutageTracker()
    # The length of a long outage that has ended, until the webhook has been notified of its end.
    unreported_outage_seconds: Annotated[float, "untold_outage"] = 0.0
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
    state = assume_old_agent_has_notified(state, result)
    state = track_outage_length(state, result)
    state = leave_outage_length_to_serving_node(state, result)
    if result.cluster_outage:
        message = build_outage_message(state, result, force_resend=force_resend)
    else:
        message = build_serving_message(state, result, force_resend=force_resend)
    if message is None:
        return state._replace(waiting_since=None, due_message=None)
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
    return state._replace(
        last_sent=message.facts._replace(sequence_number=sequence_number),
        unreported_outage_seconds=0.0,
        waiting_since=None,
        due_message=None,
    )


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
        if not notification.reports_outage and not sees_majority(result):
            continue
        if notification.sequence_number <= state.last_sent.sequence_number:
            continue
        if state.last_sent.reports_outage and not notification.reports_outage:
            # The peer has reported the end of the outage, together with its length.
            state = state._replace(unreported_outage_seconds=0.0)
        # The peer has just sent a message, so this node's wait for one starts over.
        state = state._replace(last_sent=notification, waiting_since=None)
    return state


def assume_old_agent_has_notified(
    state: AvailabilityState, result: CycleResult
) -> AvailabilityState:
    """Record a peer's takeover as already notified if that peer runs an agent up to 0.10.0.

    Such an agent notifies the webhook when it becomes active, but does not say so in its heartbeat.
    """
    if state.last_sent.reports_outage:
        return state  # An old agent may not report the end of an outage, so this node has to.
    serving = find_serving_node(result)
    heartbeat = result.view.markers.get(serving.name) if serving else None
    if serving and heartbeat and heartbeat.last_notification is None:
        assumed = state.last_sent._replace(active_node=serving.name, term=serving.term)
        return state._replace(last_sent=assumed)
    return state


def track_outage_length(state: AvailabilityState, result: CycleResult) -> AvailabilityState:
    """Follow the current outage. When a long one ends, save its length for the next message."""
    outage = state.tracker.outage
    state = state._replace(tracker=update_outage_tracker(state.tracker, result))
    has_just_ended = state.tracker.outage is None
    if outage and has_just_ended:
        seconds = estimate_outage_seconds(outage, state.last_sent, result)
        if seconds >= LONG_OUTAGE_SECONDS:
            # The end of an earlier outage may not have been reported yet, so add the two up.
            total_seconds = state.unreported_outage_seconds + seconds
            return state._replace(unreported_outage_seconds=total_seconds)
    return state


def estimate_outage_seconds(
    outage: Outage, last_sent: SentNotification, result: CycleResult
) -> float:
    """Return the length of an ended outage, including any part from before this node booted."""
    if outage.was_start_seen or last_sent.outage_began_at is None:
        return outage.seconds
    ended_at = convert_to_unix_time(outage.last_seen_at, result)
    return max(outage.seconds, ended_at - last_sent.outage_began_at)


def leave_outage_length_to_serving_node(
    state: AvailabilityState, result: CycleResult
) -> AvailabilityState:
    """On a passive node, forget the length of the last outage once the webhook is up to date.

    Every node measures an outage, in case it has to report the recovery in the serving node's
    place. A passive node should not send another message merely to add its own measurement.
    """
    serving = find_serving_node(result)
    if not serving or serving.name == result.context.node_name:
        return state
    if is_notification_outdated(state.last_sent, serving, result):
        return state
    return state._replace(unreported_outage_seconds=0.0)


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


def is_notification_outdated(
    last_sent: SentNotification, serving: ServingNode, result: CycleResult
) -> bool:
    """Return whether the webhook has yet to hear of a recovery, a failover or a failed rollout."""
    if last_sent.reports_outage:
        return True
    if last_sent.active_node != serving.name or last_sent.term != serving.term:
        return True
    rollout = find_failed_rollout(result)
    return rollout is not None and rollout.id != last_sent.failed_rollout_id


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
    if outage is None or now - outage.began_at < LONG_OUTAGE_SECONDS:
        return None
    text = f"{result.cluster_outage}."
    if not sees_majority(result):
        text += " If the other nodes are running, they may be serving clients."
    if state.last_sent.reports_outage:
        return AvailabilityMessage(text, state.last_sent) if force_resend else None
    # Other nodes read this time, and they do not share this node's monotonic clock.
    began_at = convert_to_unix_time(outage.began_at, result)
    return AvailabilityMessage(text, state.last_sent._replace(outage_began_at=int(began_at)))


def build_serving_message(
    state: AvailabilityState, result: CycleResult, *, force_resend: bool
) -> AvailabilityMessage | None:
    """Return the webhook message that a node serves clients, or None if there is no news."""
    serving = find_serving_node(result)
    if not serving or is_too_early_to_report_recovery(state, result.view.observation.now_seconds):
        return None
    is_outdated = is_notification_outdated(state.last_sent, serving, result)
    if not (is_outdated or state.unreported_outage_seconds or force_resend):
        return None
    text = describe_recovery(state, serving)
    facts = state.last_sent._replace(
        active_node=serving.name, term=serving.term, outage_began_at=None
    )
    rollout = find_failed_rollout(result)
    if rollout and rollout.id != state.last_sent.failed_rollout_id:
        # The reason reads "version 2 failed on node2: ...".
        text += f" The rollout of {rollout.reason}."
        facts = facts._replace(failed_rollout_id=rollout.id)
    return AvailabilityMessage(text, facts)


def describe_recovery(state: AvailabilityState, serving: ServingNode) -> str:
    """Return the sentences that say which node is active, and how long clients were not served."""
    last_sent = state.last_sent
    text = describe_takeover(serving.name, previous_active_node=last_sent.active_node)
    # A new cluster has never served clients before.
    served = "Clients are served again" if last_sent.active_node else "Clients are served"
    if state.unreported_outage_seconds:
        length = format_outage_length(state.unreported_outage_seconds)
        return f"{text} {served}, after an outage of about {length}."
    if last_sent.reports_outage:
        return f"{text} Clients are served."  # The alarm may have come from an isolated node.
    if last_sent.active_node == serving.name and last_sent.term != serving.term:
        # The same node has won a new election, so it had stopped the service in between.
        return f"{text} {served}, after an interruption."
    return text
