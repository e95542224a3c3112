"""Messages to people: a web hook is told who is active, and when somebody has to look."""

import json
import logging
import re
import time
from collections.abc import Mapping
from itertools import chain
from typing import Annotated, Any, NamedTuple

import requests

from agent.config.keys import read_keys
from agent.protocol.context import ClusterContext, LocalStatus
from agent.protocol.marker import Marker
from agent.protocol.rank import Tier
from agent.protocol.state import RolePhase
from agent.rules.effects import CycleResult
from agent.rules.explain import format_node_outages
from agent.runtime.feature import Feature
from agent.update.release_client import decrypt_with_keys
from agent.util.background import BackgroundWorker
from agent.util.files import write_atomic
from agent.util.http_client import http_request, request_with_proxy_fallback
from agent.util.http_types import RequestError
from agent.util.json_codec import read_json, to_json
from agent.util.paths import Paths

ALERT_DELAY_SECONDS = 60.0  # a failover or the restart of a node is over by then
MAX_WEBHOOK_BACKOFF_SECONDS = 86_400.0  # at the latest, after it was refused
WEBHOOK_TIMEOUT_SECONDS = 4.0

WEBHOOK_URL_PATTERN = re.compile(r"https?://\S+")
TEAMS_URL_PATTERN = re.compile(
    r"https://[^/]+\.(logic\.azure|api\.powerplatform|webhook\.office)\.com[:/]"
)
"""Its web hooks take cards: https://learn.microsoft.com/connectors/teams/#microsoft-teams-webhook."""

OUTAGE_TOPIC, NO_REDUNDANCY_TOPIC, UNPATCHED_TOPIC = "outage", "weak", "unpatched"


class NotificationState(NamedTuple):
    """What this node has seen and said, from run to run."""

    last_active_node: Annotated[str, "active"]  # who was active last
    first_seen_at: Annotated[
        dict[str, float], "since"
    ]  # what is so, and since when by the wall clock
    notified_topics: Annotated[list[str], "told"]  # what of that people know
    pending_messages: Annotated[dict[str, str], "due"]  # what they are to know now, in words
    failed_messages: Annotated[Mapping[str, str], "refused"] = {}  # what the web hook did not take,
    failure_count: Annotated[int, "refusals"] = 0  # how often in a row,
    retry_at: Annotated[float, "again"] = 0.0  # and when it gets that again, by the wall clock
    # when clients got nothing last, by the same
    last_outage_at: Annotated[float, "outage_seconds"] = 0.0
    encrypted_webhook_url: Annotated[str, "hook"] = (
        ""  # the web hook that all this is about, encrypted
    )


def format_webhook_payload(address: str, text: str) -> str:
    """The message as that web hook takes it. Slack's form is also that of most others."""
    if not TEAMS_URL_PATTERN.match(address):
        return json.dumps({"text": text})
    block = {"type": "TextBlock", "text": text, "wrap": True}
    card = {"type": "AdaptiveCard", "version": "1.4", "body": [block]}
    kind = "application/vnd.microsoft.card.adaptive"
    return json.dumps({"type": "message", "attachments": [{"contentType": kind, "content": card}]})


def send_notification(
    session: requests.Session, secret: str, paths: Paths, text: str, timeout_seconds: float
) -> bool:
    """Send it. Raises `Unanswered` if nobody got it."""
    address = decrypt_with_keys(secret, read_keys(paths), WEBHOOK_URL_PATTERN)
    if not address:
        raise RequestError("the web hook's address is encrypted under another key")
    content = format_webhook_payload(address, text)
    request_with_proxy_fallback(
        session, address, lambda: post_to_webhook(session, address, content, timeout_seconds)
    )
    return True


def post_to_webhook(
    session: requests.Session, address: str, content: str, timeout_seconds: float
) -> None:
    """Send the content. Raises `Unanswered` if nobody got it."""
    headers = {"Content-Type": "application/json"}
    try:
        answer = http_request(
            session,
            address,
            timeout_seconds=timeout_seconds,
            max_body_bytes=0,
            headers=headers,
            content=content,
        )
    except RequestError as silence:
        if isinstance(silence.__cause__, requests.ReadTimeout):
            return  # it has the message, and would get it twice
        raise
    if not 200 <= answer.status < 300:
        raise RequestError(f"status {answer.status}")


def describe_lost_redundancy(members: ClusterContext, markers: Mapping[str, Marker]) -> str:
    """Why the next failure would leave nobody active, "" where it would not."""
    if len(markers) < members.majority:
        away = [name for name in members.peers if name not in markers]
        return f"{members.node_name} does not see {' and '.join(away)}"
    if any(marker.rank.tier < Tier.UNFIT and not marker.node_outage for marker in markers.values()):
        return ""
    failed = format_node_outages({name: marker.node_outage for name, marker in markers.items()})
    return failed or "no other node could take the role"


def describe_unpatched_nodes(members: ClusterContext, markers: Mapping[str, Marker]) -> str:
    """Which nodes lack updates, "" for none. The active node says it for all, and so once."""
    lacking = {members.node_name} if members.local.patch_failed else set()
    lacking |= {name for name, marker in markers.items() if marker.patch_failed}
    names = " and ".join(name for name in members.order if name in lacking)
    return names and f"Updates of the operating system are missing on {names}: `status` says why."


def describe_overdue_tasks(
    members: ClusterContext, markers: Mapping[str, Marker]
) -> dict[str, str]:
    """What should have happened long ago, and on which nodes: a sentence for each."""
    lacking = {members.node_name: members.local.overdue_tasks}
    lacking |= {name: marker.overdue_tasks for name, marker in markers.items()}
    sentences = {}
    for what in sorted({*chain(*lacking.values())} - {"messages"}):
        names = " and ".join(name for name in members.order if what in lacking.get(name, ()))
        sentences[f"overdue {what}"] = f"Overdue on {names}: {what}. `status` says what to do."
    return sentences


def build_notification_messages(
    members: ClusterContext, outcome: CycleResult, last: str
) -> dict[str, str]:
    """What is so at this moment, by a name for each; `last`: who was active before."""
    me, state, markers = members.node_name, outcome.state, outcome.view.markers
    outage = outcome.cluster_outage
    so = {OUTAGE_TOPIC: f"{outage}." if outage else ""}
    if state.role == RolePhase.SERVING:
        before = f", after {last}" if last not in ("", me) else ""
        weak = describe_lost_redundancy(members, markers)
        so |= {
            f"term {state.term}": f"{me} is active{before}.",
            NO_REDUNDANCY_TOPIC: weak and f"The cluster can't bear another failure: {weak}.",
            UNPATCHED_TOPIC: describe_unpatched_nodes(members, markers),
            **describe_overdue_tasks(members, markers),
        }
    return {name: sentence for name, sentence in so.items() if sentence}


def compute_notification_delay(
    name: str, members: ClusterContext, markers: Mapping[str, Marker]
) -> float:
    """How long something has to be so before this node says it.

    Each node has its turn to say that clients get nothing, if it has not heard that another did.
    """
    if name != OUTAGE_TOPIC:
        # Where all others have failed, this node may soon do so, too.
        is_last = bool(markers) and all(marker.node_outage for marker in markers.values())
        return ALERT_DELAY_SECONDS if name == NO_REDUNDANCY_TOPIC or is_last else 0.0
    present = [one for one in members.order if one == members.node_name or one in markers]
    return ALERT_DELAY_SECONDS + 2 * members.timing.period_seconds * present.index(
        members.node_name
    )


def update_notification_state(
    news: NotificationState, outcome: CycleResult, wall: float
) -> NotificationState:
    """What is so after a look, and what of that people are to know."""
    members, markers = outcome.context, outcome.view.markers
    so = build_notification_messages(members, outcome, news.last_active_node)
    if OUTAGE_TOPIC in so:
        news = news._replace(last_outage_at=wall)
    elif OUTAGE_TOPIC in news.first_seen_at and wall - news.last_outage_at < ALERT_DELAY_SECONDS:
        so[OUTAGE_TOPIC] = ""  # not over yet: a service may fail again and again
    since = {name: news.first_seen_at.get(name, wall) for name in so}
    lasts = {
        name
        for name in so
        if wall - since[name] >= compute_notification_delay(name, members, markers)
    }
    alerted = OUTAGE_TOPIC in news.notified_topics or any(
        marker.outage_alert_sent for marker in markers.values()
    )
    if OUTAGE_TOPIC in so and (
        alerted or OUTAGE_TOPIC in lasts
    ):  # then each try to serve is no news
        so = {name: so[name] for name in (OUTAGE_TOPIC, UNPATCHED_TOPIC) if name in so}
    known = [name for name in news.notified_topics if name in so and name != OUTAGE_TOPIC]
    known += [OUTAGE_TOPIC] * (alerted and OUTAGE_TOPIC in so)
    active = [name for name, one in markers.items() if one.is_active and one.is_serving]
    active += [members.node_name for name in known if name == f"term {outcome.state.term}"]
    due = {name: so[name] for name in so if so[name] and name not in known}
    return news._replace(
        last_active_node=next(iter(active), news.last_active_node),
        first_seen_at={name: since[name] for name in so},
        notified_topics=known,
        pending_messages=due if lasts & due.keys() else {},
    )


def schedule_notification_retry(
    news: NotificationState, period_seconds: float
) -> NotificationState:
    """Send it again in the next run, and then after pauses that grow fourfold.

    A web hook may have passed a message on though it refuses it: it would come in each run.
    All that is so gets due again. Else nothing would be, once what was refused is over.
    """
    pause_seconds = min(period_seconds * (4.0**news.failure_count - 1), MAX_WEBHOOK_BACKOFF_SECONDS)
    again, known = (
        time.time() + pause_seconds,
        [name for name in news.notified_topics if name == OUTAGE_TOPIC],
    )
    return news._replace(
        failed_messages=news.pending_messages,
        failure_count=news.failure_count + 1,
        retry_at=again,
        notified_topics=known,
    )


class NotificationFeature(Feature):
    """Sees after each look whether there is news. A thread sends it: no look waits for that."""

    def start_run(self) -> None:
        """Read the news, and send what is still due."""
        self.state_path = self.paths.notification_state
        self.state: NotificationState = read_json(
            self.state_path, NotificationState
        ) or NotificationState("", {}, [], {})
        self.sender: BackgroundWorker[bool] = self.background.create_worker()
        self.topics_in_flight: list[str] = []  # what the message on its way says
        self.has_delivery_failed = False  # in this run: a later one tries again
        self.send_pending()

    def before_cycle(self, condition: LocalStatus) -> LocalStatus:
        """Other nodes hear in our markers that people know."""
        return condition._replace(outage_alert_sent=OUTAGE_TOPIC in self.state.notified_topics)

    def after_cycle(self, outcome: CycleResult) -> Mapping[str, Any]:
        """Send what people should know."""
        release = self.executor.release
        if release and release.encrypted_webhook_url:
            self.collect_delivery_result(0)
            if (
                release.encrypted_webhook_url != self.state.encrypted_webhook_url
                and not self.topics_in_flight
            ):  # a new one gets a message
                self.state = NotificationState(
                    self.state.last_active_node,
                    {},
                    [],
                    {},
                    encrypted_webhook_url=release.encrypted_webhook_url,
                )
            self.save_state(update_notification_state(self.state, outcome, time.time()))
            self.send_pending()
        return {}

    def finish_run(self) -> bool:
        """Wait for the web hook's answer as long as there is time."""
        brief_seconds = self.settings.timing.optional_wait_seconds
        self.collect_delivery_result(max(brief_seconds, self.run_deadline - time.monotonic()))
        return True

    def send_pending(self) -> None:
        """Begin to send what is due. The next run does it if this one ends too soon for that."""
        release, due = self.executor.release, self.state.pending_messages
        left_seconds = self.run_deadline - time.monotonic()
        enough_seconds = min(WEBHOOK_TIMEOUT_SECONDS, self.settings.timing.period_seconds / 4)
        if (
            not (release and release.encrypted_webhook_url and due)
            or self.topics_in_flight
            or self.has_delivery_failed
        ):
            return
        is_new = not due.keys() <= self.state.failed_messages.keys()
        if left_seconds < enough_seconds or not (is_new or time.time() >= self.state.retry_at):
            return
        text = f"{release.cluster}: {' '.join(due.values())}"
        self.topics_in_flight, words = [*due], (release.encrypted_webhook_url, self.paths, text)
        # To connect, and again for the answer; by a proxy, and again without.
        seconds = min(WEBHOOK_TIMEOUT_SECONDS, left_seconds / 4)
        self.sender.submit(lambda link: send_notification(link, *words, seconds))

    def collect_delivery_result(self, patience_seconds: float) -> None:
        """Note what came of a message, if that is known by then."""
        outcome = self.sender.result(patience_seconds)
        if outcome is None:
            return
        if outcome is True:
            known = [*self.state.notified_topics, *self.topics_in_flight]
            self.save_state(
                self.state._replace(
                    notified_topics=known, pending_messages={}, failed_messages={}, failure_count=0
                )
            )
            logging.info("Message sent")
        else:
            self.has_delivery_failed = True
            self.save_state(
                schedule_notification_retry(self.state, self.settings.timing.period_seconds)
            )
            logging.warning("Message not sent: %s", outcome)
        self.topics_in_flight = []

    def save_state(self, news: NotificationState) -> None:
        """Keep this for the next run."""
        if news == self.state:
            return
        self.state = news
        try:
            write_atomic(self.state_path, json.dumps(to_json(news)))
        except OSError as error:
            logging.error("Can't write %s: %s", error.filename, error.strerror)
