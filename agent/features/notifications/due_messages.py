"""Decide which webhook messages are due, and remember which ones have been sent.

availability.py decides on the message about who serves clients. Every other message
is identified by its topic, such as "unpatched". It is due once its condition has lasted long
enough, and is sent only once for as long as the condition applies.
"""

import hashlib
from collections.abc import Mapping, Sequence
from typing import Annotated, NamedTuple

from agent.features.notifications.availability import (
    AvailabilityState,
    mark_message_delivered,
    update_availability_state,
)
from agent.features.notifications.kills import (
    ReportedKills,
    add_reported_kill,
    describe_unreported_kill,
    forget_kills_after_outage,
)
from agent.features.notifications.messages import (
    AGENT_ROLLBACK_TOPIC,
    NO_REDUNDANCY_TOPIC,
    REDUNDANCY_RESTORED_TOPIC,
    WARNING_TOPIC_PREFIX,
    MessagesByTopic,
    build_active_node_messages,
    describe_warnings,
)
from agent.protocol.context import ClusterContext
from agent.protocol.sent_notification import SentNotification
from agent.protocol.state import RolePhase
from agent.rules.effects import CycleResult
from agent.util.json_codec import OMIT_IF_DEFAULT
from agent.util.node_warning import NodeWarning

ALERT_DELAY_SECONDS = 60.0  # A failover or a reboot is over within this time.
TOPIC_DELAY_SECONDS = {
    NO_REDUNDANCY_TOPIC: ALERT_DELAY_SECONDS,
    REDUNDANCY_RESTORED_TOPIC: 40.0,  # The message about a failback may make this one needless.
}
WEBHOOK_BACKOFF_FACTOR = 4.0
MAX_WEBHOOK_BACKOFF_SECONDS = 86_400.0
MAX_WEBHOOK_BACKOFF_STEPS = 10  # This reaches the longest backoff, and cannot overflow a float.
WARNING_REPEAT_SECONDS = 600.0  # A warning that returns within this time is not sent again.
# These warnings report something that has happened, so they are sent even if they end soon.
EVENT_WARNING_CODES = ("job_interrupted", "job_missed")


class NotificationState(NamedTuple):
    """The notifications that this node has sent or has yet to send. Times are Unix times."""

    # The topics that currently apply, and when each began to.
    first_seen_at: Annotated[dict[str, float], "since"]
    # Those of them that operators have been told about.
    notified_topics: Annotated[list[str], "told"]
    # The messages that are due, by topic.
    pending_messages: Annotated[dict[str, str], "due"]
    # The messages of the last failed delivery, if they may have arrived nevertheless.
    unconfirmed_messages: Annotated[Mapping[str, str], "refused"] = {}
    failure_count: Annotated[int, "refusals"] = 0  # How many deliveries in a row have failed.
    retry_at: Annotated[float, "again"] = 0.0
    # The webhook to which this state belongs.
    encrypted_webhook_url: Annotated[str, "hook"] = ""
    # The warnings that were sent and have recently ended, and when each did.
    warning_ended_at: Annotated[Mapping[str, float], "ended", OMIT_IF_DEFAULT] = {}
    availability: Annotated[AvailabilityState, "availability", OMIT_IF_DEFAULT] = (
        AvailabilityState()
    )
    reported_kills: Annotated[ReportedKills, "kills", OMIT_IF_DEFAULT] = ReportedKills()
    # This replaces `reported_kills` when the pending messages have been delivered.
    pending_kills: Annotated[ReportedKills | None, "due_kills", OMIT_IF_DEFAULT] = None


def create_notification_state(encrypted_webhook_url: str = "") -> NotificationState:
    """Return the state of a webhook to which nothing has been sent yet."""
    webhook_id = hashlib.sha256(encrypted_webhook_url.encode()).hexdigest()[:8]
    return NotificationState(
        first_seen_at={},
        notified_topics=[],
        pending_messages={},
        encrypted_webhook_url=encrypted_webhook_url,
        availability=AvailabilityState(SentNotification(webhook_id=webhook_id)),
    )


def share_last_notification(context: ClusterContext, state: NotificationState) -> ClusterContext:
    """Add the last notification to this node's heartbeat, so that no peer sends it again."""
    last_sent = state.availability.last_sent
    alerts = context.alerts._replace(
        last_notification=last_sent, outage_alert_sent=last_sent.reports_outage
    )
    return context._replace(alerts=alerts)


def track_warnings(
    state: NotificationState, result: CycleResult, warnings: Sequence[NodeWarning], now: float
) -> tuple[NotificationState, MessagesByTopic]:
    """Return the state with the ends of warnings recorded, and the alerts about the warnings.

    A warning is held back until it has lasted.
    """
    node_name = result.context.node_name
    texts = describe_warnings(node_name, warnings)
    events = [warning for warning in warnings if warning.code in EVENT_WARNING_CODES]
    event_topics = describe_warnings(node_name, events).keys()
    ended_at = {}
    for topic in state.notified_topics:
        if topic.startswith(WARNING_TOPIC_PREFIX) and topic not in texts:
            since = state.warning_ended_at.get(topic, now)
            if 0 <= now - since < WARNING_REPEAT_SECONDS:
                ended_at[topic] = since
    messages: MessagesByTopic = dict.fromkeys(ended_at)
    for topic, text in texts.items():
        has_lasted = now - state.first_seen_at.get(topic, now) >= ALERT_DELAY_SECONDS
        is_due = has_lasted or topic in event_topics
        messages[topic] = text if is_due else None
    state, kill_messages = track_kills(state, node_name, warnings)
    return state._replace(warning_ended_at=ended_at), messages | kill_messages


def track_kills(
    state: NotificationState, node_name: str, warnings: Sequence[NodeWarning]
) -> tuple[NotificationState, MessagesByTopic]:
    """Return the state with this node's last kill recorded, and the alert about it, if any."""
    reported = forget_kills_after_outage(state.reported_kills, state.availability.tracker)
    state = state._replace(reported_kills=reported, pending_kills=None)
    kill = next((warning for warning in warnings if warning.code == "stop_killed"), None)
    if kill is None:
        return state, {}
    topic = f"{WARNING_TOPIC_PREFIX}{kill.message}"
    news = describe_unreported_kill(reported, kill)
    with_kill = add_reported_kill(reported, kill)
    # An agent up to 0.12.0 records a sent kill only by its topic.
    if news is None or topic in state.notified_topics:
        return state._replace(reported_kills=with_kill), {topic: None}
    return state._replace(pending_kills=with_kill), {topic: f"On {node_name}, {news}."}


def update_notification_state(
    state: NotificationState,
    result: CycleResult,
    now: float,
    warnings: Sequence[NodeWarning] = (),
    agent_rollback_reason: str | None = None,
) -> NotificationState:
    """Return the webhook's state after an election cycle, with the messages that are due.

    If any message is due, all unsent ones go with it as one batch.
    """
    is_serving = result.state.role == RolePhase.SERVING
    # An unconfirmed message may have arrived, and be out of date by now. After a refusal, the
    # serving node keeps trying, because only a delivery shows that the webhook works again.
    force_resend = bool(state.unconfirmed_messages) or (is_serving and state.failure_count > 0)
    availability = update_availability_state(state.availability, result, force_resend=force_resend)
    messages: MessagesByTopic = {}
    if is_serving:
        messages |= build_active_node_messages(result, state.notified_topics)
    if agent_rollback_reason:
        node_name = result.context.node_name
        messages[AGENT_ROLLBACK_TOPIC] = (
            f"An update failed on {node_name}: {agent_rollback_reason}."
        )
    state, warning_messages = track_warnings(state, result, warnings, now)
    messages |= warning_messages
    first_seen_at = {topic: state.first_seen_at.get(topic, now) for topic in messages}
    notified_topics = [topic for topic in state.notified_topics if topic in messages]
    unsent = {
        topic: text for topic, text in messages.items() if text and topic not in notified_topics
    }
    if availability.tracker.outage:
        # Nodes may be taking short turns, and each would repeat the problems of the whole cluster.
        unsent = {
            topic: text
            for topic, text in unsent.items()
            if topic in warning_messages or now - first_seen_at[topic] >= ALERT_DELAY_SECONDS
        }
        if availability.last_sent.reports_total_outage:
            unsent.pop(NO_REDUNDANCY_TOPIC, None)  # The worst has already happened.
    if message := availability.due_message:
        unsent = {message.topic: message.text} | unsent
    elif all(now - first_seen_at[topic] < TOPIC_DELAY_SECONDS.get(topic, 0) for topic in unsent):
        unsent = {}
    return state._replace(
        first_seen_at=first_seen_at,
        notified_topics=notified_topics,
        pending_messages=unsent,
        availability=availability,
    )


def record_delivery(
    state: NotificationState, sent: NotificationState, now: float
) -> NotificationState:
    """Return the state after the webhook has accepted the messages that were pending in `sent`."""
    availability = state.availability
    if message := sent.availability.due_message:
        availability = mark_message_delivered(availability, message, now)
    return state._replace(
        notified_topics=[*state.notified_topics, *sent.pending_messages],
        pending_messages={},
        unconfirmed_messages={},
        failure_count=0,
        reported_kills=sent.pending_kills or state.reported_kills,
        pending_kills=None,
        availability=availability,
    )


def record_refusal(state: NotificationState) -> NotificationState:
    """Return the state after a message has certainly not arrived. Its retry needs no delay."""
    return state._replace(failure_count=max(1, state.failure_count), retry_at=0.0)


def record_unconfirmed_delivery(
    state: NotificationState, period_seconds: float, now: float
) -> NotificationState:
    """Schedule a retry of the pending messages, which the webhook has not confirmed.

    After a timeout, for example, the messages may have arrived. They are remembered so that new
    messages, which need not wait for the retry, can be told from them.
    """
    # The first retry is immediate, and the delay then grows exponentially.
    steps = min(state.failure_count, MAX_WEBHOOK_BACKOFF_STEPS)
    delay_seconds = period_seconds * (WEBHOOK_BACKOFF_FACTOR**steps - 1)
    return state._replace(
        unconfirmed_messages=state.pending_messages,
        failure_count=state.failure_count + 1,
        retry_at=now + min(delay_seconds, MAX_WEBHOOK_BACKOFF_SECONDS),
    )


def is_waiting_to_retry(state: NotificationState, now: float) -> bool:
    """Return whether the pending messages must wait for the backoff after a failed delivery.

    Some webhooks deliver every message but never confirm one, so each retry is a duplicate. The
    backoff is only for those: a webhook that has confirmed a message before is retried at once.
    """
    if state.availability.last_sent.sequence_number:
        return False
    has_new_message = any(
        topic not in state.unconfirmed_messages for topic in state.pending_messages
    )
    return not has_new_message and now < state.retry_at
