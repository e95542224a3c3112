"""The `status.json` of a fake node, which is built and encoded like that of a real agent."""

import json
from dataclasses import replace
from datetime import UTC, datetime, timedelta

from agent import __version__
from agent.reporting.legacy_status import build_warning_entries
from agent.reporting.node_status import NodeStatus, add_status_entries, encode_node_status
from agent.util.json_codec import from_json, json_fields, to_json
from agent.util.reason import Reason
from tests.support.http_server import InvalidFakeError, Page

MESSAGE_KEYS = (
    "reason",
    "outage",
    "unfit",
    "setup",
    "updates",
    "application_due",
    "no_failover",
    "refused",
)
"""An agent sends a code with each of these messages, and the command relies on that code."""


def parse_entry(key, value):
    """Return the value for a field of `NodeStatus`, given a `Reason`, a record or its JSON."""
    if key not in json_fields(NodeStatus):
        raise InvalidFakeError(f"NodeStatus has no key {key!r}.")
    if isinstance(value, Reason):
        return value
    try:
        return from_json(json_fields(NodeStatus)[key].annotation, to_json(value))
    except (KeyError, TypeError, ValueError) as error:
        raise InvalidFakeError(f"No agent sends {key}={value!r}.") from error


def make_status(node, role, *, codes=None, **entries):
    """Return a node's status with entries by JSON key, and refuse what no agent would send.

    Give each message as a `Reason`, or as a text with an entry in `codes`.
    """
    if derived := entries.keys() & {"warning", "overdue"}:
        raise InvalidFakeError(f"Give `warnings` instead of {derived}.")
    entries = {key: parse_entry(key, value) for key, value in entries.items()}
    entries.setdefault("reason", Reason(role, f"because {node}"))
    entries |= build_warning_entries(entries.get("warnings", ()))
    status = add_status_entries(NodeStatus(node=node, role=role, version=__version__), entries)
    codes = {**status.codes, **(codes or {})}
    messages = entries | {"refused": status.release and status.release.refused}
    if uncoded := [key for key in MESSAGE_KEYS if messages.get(key) and key not in codes]:
        raise InvalidFakeError(f"An agent sends a code with {uncoded}, so give a `Reason`.")
    return replace(status, codes=codes)


def make_status_page(node, role, *, age_seconds=3, clock_seconds=0, **entries):
    """Return a handler for the `status.json` of `make_status`, which is `age_seconds` old."""
    document = encode_node_status(make_status(node, role, **entries))
    del document["at"]
    return make_raw_status_page(age_seconds=age_seconds, clock_seconds=clock_seconds, **document)


def make_raw_status_page(node, role, *, age_seconds=3, clock_seconds=0, **document):
    """Return a handler for a `status.json` with any content, to test what its readers tolerate."""

    def page(_):
        now = datetime.now(UTC) + timedelta(seconds=clock_seconds - age_seconds)
        at = now.isoformat(timespec="milliseconds").replace("+00:00", "Z")
        output = {"node": node, "role": role, "reason": f"because {node}", "at": at} | document
        return Page(json.dumps(output), clock_seconds=clock_seconds)

    return page
