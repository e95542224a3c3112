"""Posts a message to a webhook, in the format that the service behind the URL expects."""

import json
import re
from urllib.parse import parse_qs

import requests

from agent.util.http_client import http_request, request_with_proxy_fallback
from agent.util.http_types import ConnectionClosedError, RequestError

TEAMS_URL_PATTERN = re.compile(
    r"https://[^/]+\.(logic\.azure|api\.powerplatform|webhook\.office)\.com[:/]"
)
"""Teams requires cards: https://learn.microsoft.com/connectors/teams/#microsoft-teams-webhook."""

DISCORD_URL_PATTERN = re.compile(
    r"https://(\w+\.)?discord(app)?\.com/api(/v\d+)?/webhooks/\d+/[\w-]+/?(\?|$)"
)
"""This does not match a URL that ends with /slack, where Discord accepts Slack's format."""
DISCORD_MAX_CHARS = 2000

SLACK_URL_PATTERN = re.compile(r"https://hooks\.slack(-gov)?\.com[:/]")
SLACK_ESCAPES = str.maketrans({"&": "&amp;", "<": "&lt;", ">": "&gt;"})
"""Slack reads mentions and links between angle brackets, and decodes only these three entities."""

CHAT_MENTION_PATTERN = re.compile(r"(?i)<(?=[!@])|@(?=(all|channel|everyone|here)\b)")
"""Matches the start of a mention in services that imitate Slack, but may not decode entities."""
ZERO_WIDTH_SPACE = "\u200b"

NTFY_TOPIC_URL_PATTERN = re.compile(r"https?://([^/@]+@)?ntfy\.[^/]+/[\w-]+(\?|$)")
"""This matches a topic on ntfy.sh, or on a self-hosted server whose name begins with "ntfy."."""
NTFY_TEMPLATE_PARAMETERS = frozenset({"tpl", "template", "x-template"})

REFUSAL_STATUSES = frozenset({*range(400, 500), 500, 503})
"""After a redirect or a gateway's error, the message may have arrived. After these, it has not."""


class WebhookRefusedError(RequestError):
    """A message has certainly not been delivered, so sending it again causes no duplicate."""


def parse_query_names(url: str) -> set[str]:
    """Return the names of a URL's query parameters."""
    return set(parse_qs(url.partition("?")[2]))


def expects_plain_text(url: str) -> bool:
    """Return whether the URL is an ntfy topic, which shows the body as is unless told otherwise."""
    has_template = bool(parse_query_names(url) & NTFY_TEMPLATE_PARAMETERS)
    return bool(NTFY_TOPIC_URL_PATTERN.match(url)) and not has_template


def format_webhook_payload(url: str, text: str) -> str:
    """Return the request body for a message. An unknown service gets Slack's format.

    The text may quote names of units, paths and versions, which must not notify anybody.
    """
    if expects_plain_text(url):
        # Old versions of requests can only send Latin-1, whereas ntfy reads UTF-8.
        return text.encode("ascii", "replace").decode()
    if DISCORD_URL_PATTERN.match(url):
        return json.dumps({"content": text[:DISCORD_MAX_CHARS], "allowed_mentions": {"parse": []}})
    if TEAMS_URL_PATTERN.match(url):
        block = {"type": "TextBlock", "text": text, "wrap": True}
        card = {"type": "AdaptiveCard", "version": "1.4", "body": [block]}
        attachment = {"contentType": "application/vnd.microsoft.card.adaptive", "content": card}
        return json.dumps({"type": "message", "attachments": [attachment]})
    if SLACK_URL_PATTERN.match(url):
        return json.dumps({"text": text.translate(SLACK_ESCAPES)})
    return json.dumps({"text": CHAT_MENTION_PATTERN.sub(rf"\g<0>{ZERO_WIDTH_SPACE}", text)})


def add_confirmation_parameter(url: str) -> str:
    """Return the URL with `wait=true` for Discord, which otherwise confirms unsaved messages."""
    if not DISCORD_URL_PATTERN.match(url) or "wait" in parse_query_names(url):
        return url
    separator = "&" if "?" in url else "?"
    return f"{url}{separator}wait=true"


def post_to_webhook(
    session: requests.Session, url: str, content: str, timeout_seconds: float
) -> None:
    """POST a body to the webhook. Raises `RequestError` unless a 2xx status confirms it.

    A timeout proves nothing, even after the body was written: a proxy may have swallowed it.
    """
    content_type = "text/plain" if expects_plain_text(url) else "application/json"
    try:
        response = http_request(
            session,
            add_confirmation_parameter(url),
            timeout_seconds=timeout_seconds,
            max_body_bytes=0,
            headers={"Content-Type": content_type},
            content=content,
        )
    except RequestError as error:
        was_connected = isinstance(error, ConnectionClosedError)
        if isinstance(error.__cause__, requests.ConnectionError) and not was_connected:
            raise WebhookRefusedError(str(error)) from error
        raise
    if response.status in REFUSAL_STATUSES:
        raise WebhookRefusedError(f"HTTP status {response.status}")
    if not 200 <= response.status < 300:
        raise RequestError(f"HTTP status {response.status}")


def deliver_to_webhook(
    session: requests.Session, url: str, content: str, timeout_seconds: float
) -> None:
    """POST a body to the webhook through the environment's proxy, and directly if that fails.

    Raises `WebhookRefusedError` if the message has certainly not arrived, and a plain
    `RequestError` if it may have arrived without a confirmation.
    """
    errors: list[RequestError] = []

    def post_and_record_error() -> None:
        try:
            post_to_webhook(session, url, content, timeout_seconds)
        except RequestError as error:
            errors.append(error)
            raise

    try:
        # With a proxy, this makes up to two attempts, and raises only the second one's error.
        request_with_proxy_fallback(session, url, post_and_record_error)
    except WebhookRefusedError:
        # The message counts as refused only if every attempt was.
        for error in errors:
            if not isinstance(error, WebhookRefusedError):
                raise error from None
        raise
