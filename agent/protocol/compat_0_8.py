"""Send a failed health check to peers in the words that agents up to 0.8.0 use for it.

After OS updates, a node compares its own fault with the faults in its peers' markers, to learn
whether the updates caused it. Agents up to 0.9.0 compare the message, so it must stay the same.
"""

import re

from agent.protocol.health_messages import HEALTH_FAILURE_TEMPLATE, HEALTH_TIMEOUT_TEMPLATE
from agent.util.json_codec import JsonConversion
from agent.util.reason import Reason, parse_reason

HEALTH_FAILURE_WORDINGS = (
    (HEALTH_TIMEOUT_TEMPLATE, "its health check {} failed (no end in {} s)"),
    (HEALTH_FAILURE_TEMPLATE, "its health check {} failed{}"),
)
"""Pairs of a message for people and its wire form. The wire forms are protocol constants."""


def convert_wording(message: str, old_template: str, new_template: str) -> str | None:
    """Move a message's values from one template to another, or return None if it doesn't match."""
    pattern = "(.*)".join(re.escape(part) for part in old_template.split("{}"))
    match = re.fullmatch(pattern, message)
    return new_template.format(*match.groups()) if match else None


def encode_node_outage(reason: Reason | None) -> str:
    """Return the text that stands for a node's fault in a marker."""
    if reason is None:
        return ""
    message = reason.message
    for displayed, sent in HEALTH_FAILURE_WORDINGS:
        if converted := convert_wording(message, displayed, sent):
            return converted
    return message


def decode_node_outage(text: str) -> Reason | None:
    """Return the fault that a peer's marker reports, or None if the text is empty."""
    if not text:
        return None
    for displayed, sent in HEALTH_FAILURE_WORDINGS:
        if converted := convert_wording(text, sent, displayed):
            return parse_reason(converted)
    return parse_reason(text)


NODE_OUTAGE = JsonConversion(encode_node_outage, decode_node_outage)

STORED_LEASE_IGNORED_TEXT = (
    "Apache would serve probe.html after its lease: apache.conf is overridden or missing, or its"
    " time zone is not UTC"
)
"""This stands for the code `lease_ignored` in the file `unserved`. Older agents compare it."""
