"""Messages to people: a web hook is told who is active, and when somebody has to look."""

import json
import logging
import re
import time
from collections.abc import Mapping
from itertools import chain
from typing import Annotated, Any, NamedTuple

import requests

from agent.facts.keys import read_keys
from agent.node.feature import Feature
from agent.promises.marker import Marker
from agent.promises.members import Condition, Members
from agent.promises.rank import UNFIT
from agent.rules.effects import Outcome
from agent.rules.why import what_failed
from agent.software.update import decrypted
from agent.tools.answer import Unanswered
from agent.tools.files import Paths, write_atomic
from agent.tools.json_codec import read_json, to_json
from agent.tools.web import by_proxy, fetch

LASTING_SECONDS = 60.0  # a failover or the restart of a node is over by then
SENT_AGAIN_SECONDS = 86_400.0  # at the latest, after it was refused
POST_SECONDS = 4.0

HOOK = re.compile(r"https?://\S+")
TEAMS = re.compile(r"https://[^/]+\.(logic\.azure|api\.powerplatform|webhook\.office)\.com[:/]")
"""Its web hooks take cards: https://learn.microsoft.com/connectors/teams/#microsoft-teams-webhook."""

OUTAGE, WEAK, UNPATCHED = "outage", "weak", "unpatched"


class News(NamedTuple):
    """What this node has seen and said, from run to run."""

    active: Annotated[str, "active"]  # who was active last
    since: Annotated[dict[str, float], "since"]  # what is so, and since when by the wall clock
    told: Annotated[list[str], "told"]  # what of that people know
    due: Annotated[dict[str, str], "due"]  # what they are to know now, in words
    refused: Annotated[Mapping[str, str], "refused"] = {}  # what the web hook did not take,
    refusals: Annotated[int, "refusals"] = 0  # how often in a row,
    again: Annotated[float, "again"] = 0.0  # and when it gets that again, by the wall clock
    # when clients got nothing last, by the same
    outage_seconds: Annotated[float, "outage_seconds"] = 0.0
    hook: Annotated[str, "hook"] = ""  # the web hook that all this is about, encrypted


def content_for(address: str, text: str) -> str:
    """The message as that web hook takes it. Slack's form is also that of most others."""
    if not TEAMS.match(address):
        return json.dumps({"text": text})
    block = {"type": "TextBlock", "text": text, "wrap": True}
    card = {"type": "AdaptiveCard", "version": "1.4", "body": [block]}
    kind = "application/vnd.microsoft.card.adaptive"
    return json.dumps({"type": "message", "attachments": [{"contentType": kind, "content": card}]})


def post_message(
    session: requests.Session, secret: str, paths: Paths, text: str, timeout_seconds: float
) -> bool:
    """Send it. Raises `Unanswered` if nobody got it."""
    address = decrypted(secret, read_keys(paths), HOOK)
    if not address:
        raise Unanswered("the web hook's address is encrypted under another key")
    content = content_for(address, text)
    by_proxy(session, address, lambda: post_once(session, address, content, timeout_seconds))
    return True


def post_once(
    session: requests.Session, address: str, content: str, timeout_seconds: float
) -> None:
    """Send the content. Raises `Unanswered` if nobody got it."""
    headers = {"Content-Type": "application/json"}
    try:
        answer = fetch(
            session,
            address,
            timeout_seconds=timeout_seconds,
            limit_bytes=0,
            headers=headers,
            content=content,
        )
    except Unanswered as silence:
        if isinstance(silence.__cause__, requests.ReadTimeout):
            return  # it has the message, and would get it twice
        raise
    if not 200 <= answer.status < 300:
        raise Unanswered(f"status {answer.status}")


def why_weak(members: Members, markers: Mapping[str, Marker]) -> str:
    """Why the next failure would leave nobody active, "" where it would not."""
    if len(markers) < members.majority:
        away = [name for name in members.peers if name not in markers]
        return f"{members.me} does not see {' and '.join(away)}"
    if any(marker.rank.tier < UNFIT and not marker.outage for marker in markers.values()):
        return ""
    failed = what_failed({name: marker.outage for name, marker in markers.items()})
    return failed or "no other node could take the role"


def why_unpatched(members: Members, markers: Mapping[str, Marker]) -> str:
    """Which nodes lack updates, "" for none. The active node says it for all, and so once."""
    lacking = {members.me} if members.condition.unpatched else set()
    lacking |= {name for name, marker in markers.items() if marker.unpatched}
    names = " and ".join(name for name in members.order if name in lacking)
    return names and f"Updates of the operating system are missing on {names}: `status` says why."


def why_overdue(members: Members, markers: Mapping[str, Marker]) -> dict[str, str]:
    """What should have happened long ago, and on which nodes: a sentence for each."""
    lacking = {members.me: members.condition.overdue.split()}
    lacking |= {name: marker.overdue.split() for name, marker in markers.items()}
    sentences = {}
    for what in sorted({*chain(*lacking.values())} - {"messages"}):
        names = " and ".join(name for name in members.order if what in lacking.get(name, ()))
        sentences[f"overdue {what}"] = f"Overdue on {names}: {what}. `status` says what to do."
    return sentences


def sentences_of(members: Members, outcome: Outcome, last: str) -> dict[str, str]:
    """What is so at this moment, by a name for each; `last`: who was active before."""
    me, state, markers = members.me, outcome.state, outcome.seen.markers
    so = {OUTAGE: outcome.unserved and f"{outcome.unserved}."}
    if state.role == "serving":
        before = f", after {last}" if last not in ("", me) else ""
        weak = why_weak(members, markers)
        so |= {
            f"term {state.term}": f"{me} is active{before}.",
            WEAK: weak and f"The cluster can't bear another failure: {weak}.",
            UNPATCHED: why_unpatched(members, markers),
            **why_overdue(members, markers),
        }
    return {name: sentence for name, sentence in so.items() if sentence}


def due_seconds(name: str, members: Members, markers: Mapping[str, Marker]) -> float:
    """How long something has to be so before this node says it.

    Each node has its turn to say that clients get nothing, if it has not heard that another did.
    """
    if name != OUTAGE:
        # Where all others have failed, this node may soon do so, too.
        is_last = bool(markers) and all(marker.outage for marker in markers.values())
        return LASTING_SECONDS if name == WEAK or is_last else 0.0
    present = [one for one in members.order if one == members.me or one in markers]
    return LASTING_SECONDS + 2 * members.times.period_seconds * present.index(members.me)


def news_after(news: News, outcome: Outcome, wall: float) -> News:
    """What is so after a look, and what of that people are to know."""
    members, markers = outcome.members, outcome.seen.markers
    so = sentences_of(members, outcome, news.active)
    if OUTAGE in so:
        news = news._replace(outage_seconds=wall)
    elif OUTAGE in news.since and wall - news.outage_seconds < LASTING_SECONDS:
        so[OUTAGE] = ""  # not over yet: a service may fail again and again
    since = {name: news.since.get(name, wall) for name in so}
    lasts = {name for name in so if wall - since[name] >= due_seconds(name, members, markers)}
    alerted = OUTAGE in news.told or any(marker.alerted for marker in markers.values())
    if OUTAGE in so and (alerted or OUTAGE in lasts):  # then each try to serve is no news
        so = {name: so[name] for name in (OUTAGE, UNPATCHED) if name in so}
    known = [name for name in news.told if name in so and name != OUTAGE]
    known += [OUTAGE] * (alerted and OUTAGE in so)
    active = [name for name, one in markers.items() if one.active and one.serving]
    active += [members.me for name in known if name == f"term {outcome.state.term}"]
    due = {name: so[name] for name in so if so[name] and name not in known}
    return news._replace(
        active=next(iter(active), news.active),
        since={name: since[name] for name in so},
        told=known,
        due=due if lasts & due.keys() else {},
    )


def refused(news: News, period_seconds: float) -> News:
    """Send it again in the next run, and then after pauses that grow fourfold.

    A web hook may have passed a message on though it refuses it: it would come in each run.
    All that is so gets due again. Else nothing would be, once what was refused is over.
    """
    pause_seconds = min(period_seconds * (4.0**news.refusals - 1), SENT_AGAIN_SECONDS)
    again, known = time.time() + pause_seconds, [name for name in news.told if name == OUTAGE]
    return news._replace(refused=news.due, refusals=news.refusals + 1, again=again, told=known)


class Messages(Feature):
    """Sees after each look whether there is news. A thread sends it: no look waits for that."""

    def recall(self) -> None:
        """Read the news, and send what is still due."""
        self.file = self.paths.run / "news.json"
        self.news: News = read_json(self.file, News) or News("", {}, [], {})
        self.sent: list[str] = []  # what the message on its way says
        self.has_failed = False  # in this run: a later one tries again
        self.send()

    def before(self, condition: Condition) -> Condition:
        """Other nodes hear in our markers that people know."""
        return condition._replace(alerted=OUTAGE in self.news.told)

    def after(self, outcome: Outcome) -> Mapping[str, Any]:
        """Send what people should know."""
        release = self.machine.release
        if release and release.notify:
            self.take_result(0)
            if release.notify != self.news.hook and not self.sent:  # a new one gets a message
                self.news = News(self.news.active, {}, [], {}, hook=release.notify)
            self.note(news_after(self.news, outcome, time.time()))
            self.send()
        return {}

    def end(self) -> bool:
        """Wait for the web hook's answer as long as there is time."""
        brief_seconds = self.settings.times.brief_seconds
        self.take_result(max(brief_seconds, self.until - time.monotonic()))
        return True

    def send(self) -> None:
        """Begin to send what is due. The next run does it if this one ends too soon for that."""
        release, due = self.machine.release, self.news.due
        left_seconds = self.until - time.monotonic()
        enough_seconds = min(POST_SECONDS, self.settings.times.period_seconds / 4)
        if not (release and release.notify and due) or self.sent or self.has_failed:
            return
        is_new = not due.keys() <= self.news.refused.keys()
        if left_seconds < enough_seconds or not (is_new or time.time() >= self.news.again):
            return
        text = f"{release.cluster}: {' '.join(due.values())}"
        self.sent, words = [*due], (release.notify, self.paths, text)
        # To connect, and again for the answer; by a proxy, and again without.
        seconds = min(POST_SECONDS, left_seconds / 4)
        self.background.ask("message", lambda link: post_message(link, *words, seconds))

    def take_result(self, patience_seconds: float) -> None:
        """Note what came of a message, if that is known by then."""
        outcome = self.background.take("message", patience_seconds)
        if outcome is None:
            return
        if outcome is True:
            known = [*self.news.told, *self.sent]
            self.note(self.news._replace(told=known, due={}, refused={}, refusals=0))
            logging.info("Message sent")
        else:
            self.has_failed = True
            self.note(refused(self.news, self.settings.times.period_seconds))
            logging.warning("Message not sent: %s", outcome)
        self.sent = []

    def note(self, news: News) -> None:
        """Keep this for the next run."""
        if news == self.news:
            return
        self.news = news
        try:
            write_atomic(self.file, json.dumps(to_json(news)))
        except OSError as error:
            logging.error("Can't write %s: %s", error.filename, error.strerror)
