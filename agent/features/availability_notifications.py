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

    topic: Annotated[str, "topic"]
    text: Annotated[str, "text"]
    summary: Annotated[SentNotification, "told"]  # The peers get this after the delivery.


class AvailabilityState(NamedTuple):
    """The outages that a node has seen, and what the webhook knows of them.

    Times are on the raw monotonic clock.
    """

    last_sent: Annotated[SentNotification, "told"] = (
        SentNotification()
    )  # Any node may have sent it.
    tracker: Annotated[OutageTracker, "tracker"] = OutageTracker()
    # The length of a long outage that has ended, until the webhook has been notified of its end.
    unreported_outage_seconds: Annotated[float, "untold_outage"] = 0.0
    # Since when this node has had a message, which a peer may yet send instead.
    waiting_since: Annotated[float | None, "outdated"] = None
    has_seen_service_since_boot: Annotated[bool, "has_seen_service"] = False
    was_current_outage_reported: Annotated[bool, "outage_reported"] = False
    due_message: Annotated[AvailabilityMessage | None, "due"] = None


def update_availability_state(
    state: AvailabilityState, result: CycleResult, *, force_resend: bool
) -> AvailabilityState:
    """Return the state after an election cycle, with the webhook message that is due, if any.

    With `force_resend`, a message is due even if nothing has changed since the last one.
    """
    now = result.view.observation.now_seconds
    state = merge_last_sent_from_peers(state, result)
    state = record_outage_progress(state, result)
    serving = find_serving_node(result)
    message = None
    if result.cluster_outage:
        if force_resend or not state.last_sent.reports_outage:
            message = build_outage_message(state, result)
    elif serving and is_service_stable_enough_to_report(state, now):
        has_news = needs_active_node_message(state, serving, result)
        if not has_news:
            # Reporting the length of the outage is up to the serving node.
            state = state._replace(unreported_outage_seconds=0.0)
        if has_news or force_resend:
            message = build_active_node_message(state, serving, result)
    if message is None:
        return state._replace(waiting_since=None, due_message=None)
    waiting_since = now if state.waiting_since is None else state.waiting_since
    is_due = now - waiting_since >= compute_send_delay(result)
    return state._replace(waiting_since=waiting_since, due_message=message if is_due else None)


def mark_message_delivered(
    state: AvailabilityState, message: AvailabilityMessage
) -> AvailabilityState:
    """Return the state after the webhook has accepted a message from this node."""
    # Peers keep the notification with the highest sequence number. A peer may have sent one while
    # this message was on its way, so make sure that this one counts as the latest.
    sequence_number = max(message.summary.sequence_number, state.last_sent.sequence_number + 1)
    return state._replace(
        last_sent=message.summary._replace(sequence_number=sequence_number),
        unreported_outage_seconds=0.0,
        waiting_since=None,
        due_message=None,
    )


def merge_last_sent_from_peers(state: AvailabilityState, result: CycleResult) -> AvailabilityState:
    """Update `last_sent` to the newest webhook notification that any peer's heartbeat reports.

    This keeps a node from repeating a notification that another node has already sent.
    """
    heartbeats = result.view.markers
    for heartbeat in heartbeats.values():
        sent = heartbeat.last_notification
        if sent is None or sent.webhook_id != state.last_sent.webhook_id:
            continue
        if sent.sequence_number > state.last_sent.sequence_number:
            state = state._replace(last_sent=sent, waiting_since=None)
    serving = find_serving_node(result)
    if not serving or serving.name not in heartbeats or state.last_sent.reports_outage:
        return state
    if heartbeats[serving.name].last_notification is None:
        # The serving peer runs an agent up to 0.10.0, which notifies the webhook when it becomes
        # active, but does not say so in its heartbeat. Assume that it has.
        assumed = state.last_sent._replace(active_node=serving.name, term=serving.term)
        return state._replace(last_sent=assumed)
    return state


def record_outage_progress(state: AvailabilityState, result: CycleResult) -> AvailabilityState:
    """Update the outage tracker. If a long outage has just ended, save its length for a message."""
    previous_outage = state.tracker.outage
    state = state._replace(tracker=update_outage_tracker(state.tracker, result))
    if state.tracker.outage:
        if state.last_sent.reports_outage:
            state = state._replace(was_current_outage_reported=True)
        return state
    if previous_outage:
        seconds = previous_outage.seconds
        if state.last_sent.reports_outage and not state.has_seen_service_since_boot:
            # This node booted during the outage, so take the beginning from the notification.
            ended_at = convert_to_unix_time(previous_outage.last_seen_at, result)
            seconds = max(seconds, ended_at - state.last_sent.outage_began_at)
        if seconds >= LONG_OUTAGE_SECONDS:
            # The end of an earlier outage may not have been reported yet, so add the two up.
            total_seconds = state.unreported_outage_seconds + seconds
            state = state._replace(unreported_outage_seconds=total_seconds)
    return state._replace(
        has_seen_service_since_boot=state.tracker.up_since is not None,
        was_current_outage_reported=False,
    )


def is_service_stable_enough_to_report(state: AvailabilityState, now: float) -> bool:
    """Return whether the webhook may be told that a node is active, given that one is.

    A service in a crash loop is up for moments, so the tracker keeps an outage open until the
    service has stayed up for a while. Normally, the notification waits for that too.
    """
    outage = state.tracker.outage
    if outage is None:
        return True
    if state.last_sent.reports_outage or state.tracker.up_since is None:
        return False
    # The webhook was never told of this outage, so its last message still names the previous active
    # node. Correct that within a minute, even though the service may fail again.
    is_overdue = now - outage.began_at >= LONG_OUTAGE_SECONDS
    return is_overdue and now - state.tracker.up_since >= MIN_UPTIME_SECONDS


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
    timing = context.timing
    return min(FALLBACK_DELAY_CYCLES * timing.look_seconds, 2 * timing.period_seconds)


def needs_active_node_message(
    state: AvailabilityState, serving: ServingNode, result: CycleResult
) -> bool:
    """Return whether the webhook has yet to hear of a recovery, a failover or a failed rollout."""
    last_sent = state.last_sent
    if last_sent.reports_outage:
        return True
    if last_sent.active_node != serving.name or last_sent.term != serving.term:
        return True
    if state.unreported_outage_seconds and serving.name == result.context.node_name:
        return True
    rollout = find_failed_rollout(result)
    return rollout is not None and rollout.id != last_sent.failed_rollout_id


def build_outage_message(
    state: AvailabilityState, result: CycleResult
) -> AvailabilityMessage | None:
    """Return the webhook message about the current outage, or None if it is still too short."""
    outage = state.tracker.outage
    observation = result.view.observation
    if outage is None or observation.now_seconds - outage.began_at < LONG_OUTAGE_SECONDS:
        return None
    text = f"{result.cluster_outage}."
    if not sees_majority(result):
        if state.was_current_outage_reported:
            return None  # An isolated node may be wrong, so it raises the alarm only once.
        text += " If the other nodes are running, they may be serving clients."
    began_at = state.last_sent.outage_began_at or convert_to_unix_time(outage.began_at, result)
    summary = state.last_sent._replace(
        sequence_number=int(observation.wall_seconds),
        outage_began_at=max(1, int(began_at)),  # 0 would mean that there is no outage.
    )
    return AvailabilityMessage(f"outage since {outage.began_at:.0f}", text, summary)


def build_active_node_message(
    state: AvailabilityState, serving: ServingNode, result: CycleResult
) -> AvailabilityMessage:
    """Return the webhook message that a node is active.

    It also mentions the end of an outage and a failed rollout, unless they were reported before.
    """
    last_sent = state.last_sent
    text = describe_takeover(serving.name, last_sent.active_node)
    if state.unreported_outage_seconds:
        length = format_outage_length(state.unreported_outage_seconds)
        text += f" Clients are served again, after an outage of about {length}."
    elif last_sent.reports_outage:
        text += " Clients are served."
    failed_rollout_id = last_sent.failed_rollout_id
    rollout = find_failed_rollout(result)
    if rollout and rollout.id != failed_rollout_id:
        failed_rollout_id = rollout.id
        text += f" The rollout of {rollout.reason}."
    summary = SentNotification(
        sequence_number=int(result.view.observation.wall_seconds),
        webhook_id=last_sent.webhook_id,
        active_node=serving.name,
        term=serving.term,
        failed_rollout_id=failed_rollout_id,
    )
    # The topic identifies the message, so that a retry is not mistaken for a new one.
    topic = f"term {serving.term} {last_sent.sequence_number} {failed_rollout_id}"
    return AvailabilityMessage(topic, text, summary)
