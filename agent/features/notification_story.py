"""Keep the web hook's last word true: which node serves clients, or why none does.

Each node knows what the web hook was last told, because that `Announcement` travels in the markers.
A message is due whenever the announcement differs from what the node sees. The nodes take turns, so
one message is the rule, and another node steps in if the first cannot deliver it.
"""

from typing import Annotated, NamedTuple

from agent.features.notification_messages import describe_takeover
from agent.protocol.announcement import Announcement
from agent.reporting.failed_rollout import find_failed_rollout
from agent.reporting.outages import (
    LONG_OUTAGE_SECONDS,
    RECOVERY_SECONDS,
    Availability,
    ServingNode,
    find_serving_node,
    format_outage_length,
    sees_majority,
    track_availability,
)
from agent.rules.effects import CycleResult

TURN_CYCLES = 6  # This is enough for a node to deliver a message, and for its peers to learn of it.


class StoryMessage(NamedTuple):
    """A message on whether clients are served, and what the web hook knows once it has that."""

    topic: Annotated[str, "topic"]
    text: Annotated[str, "text"]
    announcement: Annotated[Announcement, "told"]


class Story(NamedTuple):
    """What the web hook was told, and what has happened. Times are on the raw monotonic clock."""

    told: Annotated[Announcement, "told"] = Announcement()
    availability: Annotated[Availability, "availability"] = Availability()
    # The length of a long outage that has ended, until the web hook has been told of its end.
    untold_outage_seconds: Annotated[float, "untold_outage"] = 0.0
    # Since when the announcement has been out of date.
    outdated_since: Annotated[float | None, "outdated"] = None
    has_seen_service: Annotated[bool, "has_seen_service"] = False  # This is since the node booted.
    is_outage_reported: Annotated[bool, "outage_reported"] = False  # This is the current outage.
    due_message: Annotated[StoryMessage | None, "due"] = None


def update_story(story: Story, result: CycleResult, *, should_repeat: bool) -> Story:
    """Return the story after an election cycle, with the message that this node should send.

    With `should_repeat`, the serving node announces itself even if the web hook knows of it.
    """
    now = result.view.observation.now_seconds
    story = record_availability(adopt_announcement(story, result), result)
    serving = find_serving_node(result)
    message = None
    if result.cluster_outage:
        message = compose_outage_message(story, result)
    elif serving and is_recovery_credible(story, now):
        is_serving_here = serving.name == result.context.node_name
        has_more_to_say = is_serving_here and (should_repeat or story.untold_outage_seconds)
        if has_more_to_say or is_outdated(story.told, serving, result):
            message = compose_served_message(story, serving, result)
        else:
            story = story._replace(untold_outage_seconds=0.0)
    if message is None:
        return story._replace(outdated_since=None, due_message=None)
    outdated_since = now if story.outdated_since is None else story.outdated_since
    is_due = now - outdated_since >= compute_turn_delay(result)
    return story._replace(outdated_since=outdated_since, due_message=message if is_due else None)


def record_announcement(story: Story, announcement: Announcement) -> Story:
    """Return the story after this node has delivered a message."""
    # A peer's newer message may have arrived first, but this one is now the last word.
    number = max(announcement.number, story.told.number + 1)
    return story._replace(
        told=announcement._replace(number=number),
        untold_outage_seconds=0.0,
        outdated_since=None,
        due_message=None,
    )


def adopt_announcement(story: Story, result: CycleResult) -> Story:
    """Return the story with the newest announcement that any peer knows for this web hook."""
    told = story.told
    for marker in result.view.markers.values():
        other = marker.announcement
        if other and other.webhook_id == told.webhook_id and other.number > told.number:
            told = other
    if told != story.told:
        story = story._replace(told=told, outdated_since=None)
    serving = find_serving_node(result)
    peer = result.view.markers.get(serving.name) if serving else None
    if serving and peer and peer.announcement is None and not told.outage_began_at:
        # An agent up to 0.10.0 announces its own takeover, and does not tell its peers.
        return story._replace(told=told._replace(node=serving.name, term=serving.term))
    return story


def record_availability(story: Story, result: CycleResult) -> Story:
    """Return the story with the new availability, and the length of an outage that has ended."""
    outage = story.availability.outage
    availability = track_availability(story.availability, result)
    story = story._replace(availability=availability)
    if availability.outage:
        is_reported = story.is_outage_reported or bool(story.told.outage_began_at)
        return story._replace(is_outage_reported=is_reported)
    if outage:
        seconds = outage.seconds
        if story.told.outage_began_at and not story.has_seen_service:
            # This node has booted during the outage, so only the announcement has its beginning.
            observation = result.view.observation
            ended_at = observation.wall_seconds - (observation.now_seconds - outage.confirmed_at)
            seconds = max(seconds, ended_at - story.told.outage_began_at)
        if seconds >= LONG_OUTAGE_SECONDS:
            story = story._replace(untold_outage_seconds=seconds)
    has_seen_service = availability.served_since is not None
    return story._replace(has_seen_service=has_seen_service, is_outage_reported=False)


def is_recovery_credible(story: Story, now: float) -> bool:
    """Return whether clients have been served for long enough to say so."""
    outage, served_since, _ = story.availability
    if outage is None:
        return True
    # While the service is on probation, an earlier "node1 is active" must not stand for too long.
    has_started = served_since is not None and now - served_since >= RECOVERY_SECONDS[0]
    is_late = now - outage.began_at >= LONG_OUTAGE_SECONDS
    return has_started and is_late and not story.told.outage_began_at


def compute_turn_delay(result: CycleResult) -> float:
    """Return how long this node waits for others to send a message. A serving node goes first."""
    context = result.context
    serving = find_serving_node(result)
    names = [name for name in context.order if name in (context.node_name, *result.view.markers)]
    names.sort(key=lambda name: not serving or name != serving.name)
    timing = context.timing
    turn_seconds = min(TURN_CYCLES * timing.look_seconds, 2 * timing.period_seconds)
    return turn_seconds * names.index(context.node_name)


def is_outdated(told: Announcement, serving: ServingNode, result: CycleResult) -> bool:
    """Return whether the web hook has yet to learn that a node serves, or that a rollout failed."""
    if told.outage_began_at or (told.node, told.term) != serving:
        return True
    rollout = find_failed_rollout(result)
    return rollout is not None and rollout.key != told.failed_rollout


def compose_outage_message(story: Story, result: CycleResult) -> StoryMessage | None:
    """Return the message about the current outage, or None if it is short or already known."""
    outage = story.availability.outage
    observation = result.view.observation
    if outage is None or story.told.outage_began_at:
        return None
    seconds = observation.now_seconds - outage.began_at
    if seconds < LONG_OUTAGE_SECONDS:
        return None
    text = f"{result.cluster_outage}."
    if not sees_majority(result):
        if story.is_outage_reported:
            return None  # Nodes that know better have contradicted this one.
        text += " If the other nodes are running, they may be serving clients."
    announcement = story.told._replace(
        number=int(observation.wall_seconds),
        outage_began_at=max(1, int(observation.wall_seconds - seconds)),
    )
    return StoryMessage(f"outage since {outage.began_at:.0f}", text, announcement)


def compose_served_message(story: Story, serving: ServingNode, result: CycleResult) -> StoryMessage:
    """Return the message that a node serves, with the outage and the rollout that came before."""
    told = story.told
    text = describe_takeover(serving.name, told.node)
    if story.untold_outage_seconds:
        length = format_outage_length(story.untold_outage_seconds)
        text += f" Clients are served again, after an outage of about {length}."
    elif told.outage_began_at:
        text += " Clients are served."
    rollout = find_failed_rollout(result)
    failed_rollout = rollout.key if rollout else told.failed_rollout
    if rollout and rollout.key != told.failed_rollout:
        text += f" The rollout of {rollout.reason}."
    announcement = Announcement(
        number=int(result.view.observation.wall_seconds),
        webhook_id=told.webhook_id,
        node=serving.name,
        term=serving.term,
        failed_rollout=failed_rollout,
    )
    return StoryMessage(f"term {serving.term} {told.number} {failed_rollout}", text, announcement)
