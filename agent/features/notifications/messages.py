"""Word the webhook messages about the cluster's current condition.

Each message has a topic, which is a key that identifies the condition, such as "unpatched".
due_messages.py uses the topics to send each message only once.
"""

from collections.abc import Collection, Iterable, Mapping
from itertools import chain

from agent.protocol.context import ClusterContext
from agent.protocol.marker import Markers
from agent.reporting.legacy_status import OVERDUE_CODES
from agent.reporting.successors import find_no_failover_reason
from agent.rules.effects import CycleResult
from agent.util.node_warning import NodeWarning

# Topics are stored in the state file, so their values must not change.
AGENT_ROLLBACK_TOPIC = "rolled back"
NO_REDUNDANCY_TOPIC = "weak"
REDUNDANCY_RESTORED_TOPIC = "strong"
UNPATCHED_TOPIC = "unpatched"
WARNING_TOPIC_PREFIX = "warning: "

MessagesByTopic = dict[str, str | None]
"""The text for each condition that applies. It is None while the message is being held back."""

OVERDUE_TASK_DESCRIPTIONS: Mapping[str, str] = {
    "orders": "The release web site is unreachable",
    "updates": "The weekly OS update is overdue",
    "packages": "The upgrade of packages that apt has kept back is overdue",
    "support": "The upgrade to a supported OS version is overdue",
}


def describe_takeover(node_name: str, previous_active_node: str) -> str:
    """Return the message that a node is active. `previous_active_node` is "" if it is unknown."""
    if not previous_active_node:
        return f"{node_name} is active."
    return f"{node_name} is active and has taken over from {previous_active_node}."


def describe_unpatched_nodes(context: ClusterContext, heartbeats: Markers) -> str | None:
    """Return a message that names the nodes that lack their OS updates, or None."""
    unpatched = {name for name, peer in heartbeats.items() if peer.patch_failed}
    # A failed trial has a warning of its own.
    if context.software.patch_failed and not context.software.failed_trial:
        unpatched.add(context.node_name)
    node_names = " and ".join(name for name in context.order if name in unpatched)
    if not node_names:
        return None
    return f"OS updates are incomplete on {node_names}. Run `active-passive status` for details."


def describe_overdue_tasks(context: ClusterContext, heartbeats: Markers) -> MessagesByTopic:
    """Return a message for each recurring task, such as OS updates, that is overdue on any node."""
    tasks_by_node = {name: peer.overdue_tasks for name, peer in heartbeats.items()}
    tasks_by_node[context.node_name] = context.alerts.overdue_tasks
    tasks = set(chain.from_iterable(tasks_by_node.values()))
    tasks.discard("messages")  # A broken webhook cannot be reported through the webhook.
    messages: MessagesByTopic = {}
    for task in sorted(tasks):
        affected_nodes = [name for name in context.order if task in tasks_by_node.get(name, ())]
        # A peer with a newer agent may report a task that is unknown here.
        task_description = OVERDUE_TASK_DESCRIPTIONS.get(task, f"The task '{task}' is overdue")
        messages[f"overdue {task}"] = (
            f"{task_description} on {' and '.join(affected_nodes)}."
            " Run `active-passive status` for details."
        )
    return messages


def describe_warnings(node_name: str, warnings: Iterable[NodeWarning]) -> dict[str, str]:
    """Return a message for each of this node's warnings that needs a person, by topic.

    Overdue tasks are left out, because the active node reports those of all nodes in one message.
    """
    return {
        f"{WARNING_TOPIC_PREFIX}{warning.message}": f"On {node_name}, {warning}."
        for warning in warnings
        if warning.should_notify and warning.code not in OVERDUE_CODES.values()
    }


def build_active_node_messages(
    result: CycleResult, notified_topics: Collection[str]
) -> MessagesByTopic:
    """Return the problems of the whole cluster, which only the active node reports."""
    context = result.context
    heartbeats = result.view.markers
    messages: MessagesByTopic = {}
    if risk := find_no_failover_reason(context, heartbeats):
        messages[NO_REDUNDANCY_TOPIC] = f"{risk}."
    elif (
        NO_REDUNDANCY_TOPIC in notified_topics and REDUNDANCY_RESTORED_TOPIC not in notified_topics
    ):
        messages[NO_REDUNDANCY_TOPIC] = None  # This is remembered until its end has been sent.
        if not result.cluster_outage:
            messages[REDUNDANCY_RESTORED_TOPIC] = "The cluster can survive a failure again."
    if unpatched_message := describe_unpatched_nodes(context, heartbeats):
        messages[UNPATCHED_TOPIC] = unpatched_message
    return messages | describe_overdue_tasks(context, heartbeats)
