"""Decide which web hook messages are due, and remember which ones have been sent.

A message is identified by its topic, such as "outage". It is due once its condition has lasted long
enough, and is sent only once for as long as the condition applies.
"""

import time
from collections.abc import Mapping, Sequence
from typing import Annotated, NamedTuple

from agent.features.notification_messages import (
    NO_REDUNDANCY_TOPIC,
    OUTAGE_TOPIC,
    UNPATCHED_TOPIC,
    WARNING_TOPIC_PREFIX,
    MessagesByTopic,
    build_notification_messages,
    describe_warnings,
    format_takeover_topic,
)
from agent.protocol.context import ClusterContext
from agent.protocol.marker import Markers
from agent.rules.effects import CycleResult
from agent.util.json_codec import OMIT_IF_DEFAULT
from agent.util.node_warning import NodeWarning

ALERT_DELAY_SECONDS = 60.0  # A failover or a reboot is over within this time.
WEBHOOK_BACKOFF_FACTOR = 4.0
MAX_WEBHOOK_BACKOFF_SECONDS = 86_400.0
MAX_WEBHOOK_BACKOFF_STEPS = 10  # This reaches the longest backoff, and cannot overflow a float.
WARNING_REPEAT_SECONDS = 600.0  # A warning that returns within this time is not sent again.
# These warnings report something that has happened, so they are sent even if they end soon.
EVENT_WARNING_CODES = ("job_interrupted", "job_missed", "stop_killed")


class NotificationState(NamedTuple):
    """The notifications that this node has sent or has yet to send. Times are Unix times."""

    last_active_node: Annotated[str, "active"]
    # The topics that currently apply, and when each began to.
    first_seen_at: Annotated[dict[str, float], "since"]
    # Those of them that operators have been told about.
    notified_topics: Annotated[list[str], "told"]
    # The messages that are due, by topic.
    pending_messages: Annotated[dict[str, str], "due"]
    # The messages that the webhook rejected, how often in a row, and when to retry.
    failed_messages: Annotated[Mapping[str, str], "refused"] = {}
    failure_count: Annotated[int, "refusals"] = 0
    retry_at: Annotated[float, "again"] = 0.0
    # The last time at which no node served clients.
    last_outage_at: Annotated[float, "outage_seconds"] = 0.0
    # The webhook to which this state belongs.
    encrypted_webhook_url: Annotated[str, "hook"] = ""
    # The warnings that were sent and have recently ended, and when each did.
    warning_ended_at: Annotated[Mapping[str, float], "ended", OMIT_IF_DEFAULT] = {}


def create_notification_state(
    last_active_node: str = "", encrypted_webhook_url: str = ""
) -> NotificationState:
    """Return the state of a web hook to which nothing has been sent yet."""
    return NotificationState(
        last_active_node=last_active_node,
        first_seen_at={},
        notified_topics=[],
        pending_messages={},
        encrypted_webhook_url=encrypted_webhook_url,
    )


def compute_outage_alert_delay(context: ClusterContext, heartbeats: Markers) -> float:
    """Return how many seconds an outage must last before this node sends an alert.

    Every node notices an outage, but one alert is enough. So each reachable node waits longer than
    the one before it, and learns from that node's heartbeat that the alert has been sent.
    """
    reachable = [name for name in context.order if name == context.node_name or name in heartbeats]
    stagger_seconds = 2 * context.timing.period_seconds
    return ALERT_DELAY_SECONDS + stagger_seconds * reachable.index(context.node_name)


def has_service_failed_on_all_peers(heartbeats: Markers) -> bool:
    """Return whether there are reachable peers, and each of them reports that it cannot serve."""
    return bool(heartbeats) and all(peer.node_outage for peer in heartbeats.values())


def compute_notification_delay(topic: str, context: ClusterContext, heartbeats: Markers) -> float:
    """Return how many seconds a condition (topic) must last before operators are alerted."""
    if topic == OUTAGE_TOPIC:
        return compute_outage_alert_delay(context, heartbeats)
    if topic == NO_REDUNDANCY_TOPIC:
        # A peer that merely reboots is back before the delay is over.
        return ALERT_DELAY_SECONDS
    # The remaining topics include this node's takeover. If the service has failed on all peers, it
    # will probably fail here too, so the takeover is not announced until it has lasted.
    if has_service_failed_on_all_peers(heartbeats):
        return ALERT_DELAY_SECONDS
    return 0.0


def find_lasting_topics(
    first_seen_at: Mapping[str, float], result: CycleResult, now: float
) -> set[str]:
    """Return the conditions (topics) that have lasted long enough to be worth an alert."""
    return {
        topic
        for topic, began_at in first_seen_at.items()
        if now - began_at >= compute_notification_delay(topic, result.context, result.view.markers)
    }


def was_outage_recent(state: NotificationState, now: float) -> bool:
    """Return whether an outage ended so recently that a new failure would count as the same one."""
    return OUTAGE_TOPIC in state.first_seen_at and now - state.last_outage_at < ALERT_DELAY_SECONDS


def was_outage_reported(state: NotificationState, heartbeats: Markers) -> bool:
    """Return whether this node or a reachable peer has sent the alert about the current outage."""
    if OUTAGE_TOPIC in state.notified_topics:
        return True
    return any(peer.outage_alert_sent for peer in heartbeats.values())


def drop_active_node_messages(messages: MessagesByTopic) -> MessagesByTopic:
    """Return only the alerts that are worth sending during a long outage.

    In such an outage, one node after another becomes active and fails again. Alerts such as "node2
    is active" would be repeated at each attempt, so they are dropped.
    """
    return {
        topic: text
        for topic, text in messages.items()
        if topic in (OUTAGE_TOPIC, UNPATCHED_TOPIC) or topic.startswith(WARNING_TOPIC_PREFIX)
    }


def list_reported_topics(
    state: NotificationState, current_messages: MessagesByTopic, heartbeats: Markers
) -> list[str]:
    """Return the current conditions (topics) that operators have already been alerted to.

    A condition that has ended is left out, so that it is reported again if it comes back.
    """
    topics = [topic for topic in state.notified_topics if topic != OUTAGE_TOPIC]
    # An outage is the only condition that a peer may have reported instead of this node.
    if was_outage_reported(state, heartbeats):
        topics.append(OUTAGE_TOPIC)
    return [topic for topic in topics if topic in current_messages]


def find_announced_active_node(result: CycleResult, reported_topics: list[str]) -> str | None:
    """Return the active node if operators have been notified of its takeover, or else None.

    A peer announces its own takeover, so it counts as soon as it serves clients. This node counts
    only once its announcement has been delivered, because that text has to name its predecessor.
    """
    for name, peer in result.view.markers.items():
        if peer.is_active and peer.is_serving:
            return name
    if format_takeover_topic(result.state.term) in reported_topics:
        return result.context.node_name
    return None


def select_due_messages(
    messages: MessagesByTopic, reported_topics: list[str], lasting_topics: set[str]
) -> dict[str, str]:
    """Return all unsent alerts as one batch if at least one of them is due, or else {}.

    An alert is due if its topic is in `lasting_topics`, the problems that have lasted long enough
    to be reported.
    """
    unsent = {
        topic: text for topic, text in messages.items() if text and topic not in reported_topics
    }
    if lasting_topics.isdisjoint(unsent):
        return {}
    return unsent


def track_warnings(
    state: NotificationState, result: CycleResult, warnings: Sequence[NodeWarning], now: float
) -> tuple[NotificationState, MessagesByTopic]:
    """Return the state with the ends of warnings recorded, and the alerts about the warnings.

    A warning is held back until it has lasted, and during an outage. Unsent alerts are delivered in
    one batch, so it would otherwise trigger an outage alert in the middle of an ordinary failover.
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
        messages[topic] = text if is_due and not result.cluster_outage else None
    return state._replace(warning_ended_at=ended_at), messages


def update_notification_state(
    state: NotificationState, result: CycleResult, warnings: Sequence[NodeWarning], now: float
) -> NotificationState:
    """Return the web hook's state after an election cycle, with the alerts that are due.

    Alerts are keyed by topic, which names the condition that they report, such as "outage".
    """
    heartbeats = result.view.markers
    messages = build_notification_messages(result, state.last_active_node)
    state, warning_messages = track_warnings(state, result, warnings, now)
    messages |= warning_messages
    if OUTAGE_TOPIC in messages:
        state = state._replace(last_outage_at=now)
    elif was_outage_recent(state, now):
        messages[OUTAGE_TOPIC] = None  # Keep tracking the outage, but send nothing about it.

    first_seen_at = {topic: state.first_seen_at.get(topic, now) for topic in messages}
    lasting_topics = find_lasting_topics(first_seen_at, result, now)
    is_long_outage = OUTAGE_TOPIC in lasting_topics or was_outage_reported(state, heartbeats)
    if OUTAGE_TOPIC in messages and is_long_outage:
        messages = drop_active_node_messages(messages)

    reported_topics = list_reported_topics(state, messages, heartbeats)
    active_node = find_announced_active_node(result, reported_topics)
    return state._replace(
        last_active_node=active_node or state.last_active_node,
        first_seen_at={topic: first_seen_at[topic] for topic in messages},
        notified_topics=reported_topics,
        pending_messages=select_due_messages(messages, reported_topics, lasting_topics),
    )


def record_delivery(state: NotificationState, delivered_topics: list[str]) -> NotificationState:
    """Return the state after the web hook has accepted a batch of alerts."""
    return state._replace(
        notified_topics=[*state.notified_topics, *delivered_topics],
        pending_messages={},
        failed_messages={},
        failure_count=0,
    )


def schedule_notification_retry(
    state: NotificationState, period_seconds: float
) -> NotificationState:
    """Return the state after a failed delivery to the web hook, with the time of the next try.

    The delay grows exponentially. That limits duplicates from a web hook that delivers a message
    but does not confirm it.
    """
    steps = min(state.failure_count, MAX_WEBHOOK_BACKOFF_STEPS)
    delay_seconds = period_seconds * (WEBHOOK_BACKOFF_FACTOR**steps - 1)
    return state._replace(
        failed_messages=state.pending_messages,
        failure_count=state.failure_count + 1,
        retry_at=time.time() + min(delay_seconds, MAX_WEBHOOK_BACKOFF_SECONDS),
    )


def requeue_delivered_messages(state: NotificationState) -> NotificationState:
    """Return the state in which earlier alerts are due again, except for an outage and warnings.

    Use this after a failed delivery. Only a successful delivery shows that the web hook works
    again, but the failed alert may be obsolete by then. An earlier one, such as "node1 is active",
    gives the retry something to send.
    """
    kept = [
        topic
        for topic in state.notified_topics
        if topic == OUTAGE_TOPIC or topic.startswith(WARNING_TOPIC_PREFIX)
    ]
    return state._replace(notified_topics=kept)


def is_waiting_to_retry(state: NotificationState) -> bool:
    """Return whether all pending alerts have failed before, and their retry is not due yet."""
    has_new_alert = any(topic not in state.failed_messages for topic in state.pending_messages)
    return not has_new_alert and time.time() < state.retry_at
