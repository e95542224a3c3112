"""Markers: what nodes tell each other, signed."""

import contextlib
import hashlib
import hmac
import json
import os
from collections.abc import Mapping
from pathlib import Path
from typing import Annotated, Any, NamedTuple

from agent import ConfigError
from agent.protocol.compat_0_2 import upgrade_legacy_marker_fields
from agent.protocol.context import ClusterContext, RolloutStep
from agent.protocol.rank import Rank
from agent.util.files import open_regular_file, remove_path
from agent.util.http_types import HttpResponse
from agent.util.json_codec import OPTIONAL_REASON, SPACE_SEPARATED, from_json, json_array, to_json
from agent.util.reason import Reason

MARKER_OPEN_TAG, MARKER_CLOSE_TAG = '<script type="application/json" id="marker">', "</script>"


@json_array
class Term(NamedTuple):
    """The number of a request for votes, which only grows, and whose request it is."""

    number: Annotated[int, "number"] = 0
    candidate: Annotated[str, "candidate"] = ""
    incarnation_id: Annotated[str, "epoch"] = ""


class Grant(NamedTuple):
    """A vote as a marker shows it."""

    candidate: Annotated[str, "candidate"]
    incarnation_id: Annotated[str, "epoch"]
    request_ms: Annotated[int, "stamp"]
    promise_seconds: Annotated[float, "promise_seconds"]
    remaining_seconds: Annotated[float, "left_seconds"]  # for people only
    term: Annotated[int | None, "term"] = None  # None: its agent knows no terms


class Marker(NamedTuple):
    """What one node tells another: "I see you", and how the sender is."""

    sender: Annotated[str, "from"]
    receiver: Annotated[str, "to"]
    incarnation_id: Annotated[str, "epoch"]  # of the sender's boot
    request_ms: Annotated[int, "stamp"]  # of its request: milliseconds of its clock
    rank: Annotated[Rank, "rank"]
    is_candidate: Annotated[bool, "asks"]  # for votes
    is_active: Annotated[bool, "active"]  # until its probe is gone, and its service has stopped
    in_vote_holdoff: Annotated[bool, "holding"]  # it has just booted, and does not vote yet
    vote: Annotated[Grant | None, "vote"]
    relinquished_ms: Annotated[int, "released"]  # the newest stamp of its own that it has given up
    # the newest stamp of the receiver that it has read, by epoch
    acked_ms: Annotated[dict[str, Any], "heard"]
    build: Annotated[str, "generation"]  # which loader.py the sender runs
    generation: Annotated[int, "release"] = 0  # of the release that the sender holds, 0 for none
    is_proven: Annotated[bool, "proven"] = True  # no trial of another build is under way there
    key_id: Annotated[str, "cluster"] = ""  # which key it is signed with (`key_name`)
    term: Annotated[int | None, "term"] = None  # of its request; None: its agent knows no terms
    highest_voted_term: Annotated[Term, "kept"] = (
        Term()
    )  # the greatest that the sender has voted for
    # D: how long a vote of the sender binds
    promise_seconds: Annotated[float, "promise_seconds"] = 0.0
    outage_alert_sent: Annotated[bool, "alerted"] = False  # people know that clients get nothing
    is_serving: Annotated[bool, "serving"] = True  # the service of an active sender runs
    # why clients get nothing from the sender, or would not if it were active
    node_outage: Annotated[Reason | None, "outage", OPTIONAL_REASON] = None
    # the sender has the updates that were due then; seconds of the wall clock
    patch_level: Annotated[int, "patched"] = 0
    # the sender has begun with others, and is to show that it is well
    is_patching: Annotated[bool, "updating"] = False
    # the sender's last updates failed, or came to no end
    patch_failed: Annotated[bool, "unpatched"] = False
    # the units that run with the role on the sender; old agents name none
    enabled_units: Annotated[tuple[str, ...], "enabled", SPACE_SEPARATED] = ()
    # names of what should have happened there long ago
    overdue_tasks: Annotated[tuple[str, ...], "overdue", SPACE_SEPARATED] = ()
    # The version of the application that serves from the sender. "": it is being set up there, or
    # on trial, or has failed. None: nobody knows whether the sender could serve with it.
    proven_version: Annotated[str | None, "application"] = None
    # the version that is set up there; None: its agent knows no steps
    installed_version: Annotated[str | None, "ready"] = None
    # why the release's version can't be set up there, or has failed
    application_error: Annotated[str, "lacks"] = ""
    # the newest decision about it that the sender knows
    rollout_step: Annotated[RolloutStep, "step"] = RolloutStep()
    # timer -> when its unfinished job is due; of the wall clock
    job_due_times: Annotated[Mapping[str, int], "due"] = {}


Markers = Mapping[str, Marker]  # by sender


def _compute_mac(key: bytes, text: bytes) -> str:
    return hmac.new(key, text, "sha256").hexdigest()


def _encode_canonical_json(fields: Mapping[str, Any]) -> bytes:
    return json.dumps(fields, sort_keys=True, separators=(",", ":")).encode()


def compute_key_id(key: bytes) -> str:
    """A name for a cluster's key that tells nothing about it."""
    return _compute_mac(key, b"cluster")[:16]


def compute_members_digest(members: ClusterContext) -> str:
    """All nodes, in short. Majorities overlap only if they are majorities of the same nodes."""
    return hashlib.sha256("\n".join(sorted(members.order)).encode()).hexdigest()[:16]


def format_marker(members: ClusterContext, marker: Marker, extra_fields: Mapping[str, Any]) -> str:
    """A page that people can read, with the signed fields once for each key."""
    fields = to_json(marker)
    fields |= {**extra_fields, "members": compute_members_digest(members)}
    votes = f" and votes for {marker.vote.candidate}" if marker.vote else " and votes for nobody"
    page = (
        f"<!doctype html><title>{marker.sender} sees {marker.receiver}</title>\n"
        f"<p>{marker.sender} sees {marker.receiver}{votes}.</p>\n"
    )
    for key in members.keys:
        fields["cluster"] = compute_key_id(key)
        text = json.dumps(fields | {"mac": _compute_mac(key, _encode_canonical_json(fields))})
        page += f"{MARKER_OPEN_TAG}{text}{MARKER_CLOSE_TAG}\n"
    return page


def extract_verified_fields(members: ClusterContext, page: str) -> dict[str, Any]:
    """The fields that one of the cluster's keys has signed. Raises `BadInput`."""
    why = "its page about us is no marker"
    for part in reversed(page.split(MARKER_OPEN_TAG)[1:]):
        try:
            fields: dict[str, Any] = json.loads(part.partition(MARKER_CLOSE_TAG)[0])
            mac, text = str(fields.pop("mac")), _encode_canonical_json(fields)
        except (ValueError, KeyError, TypeError, AttributeError, RecursionError):
            why = "its marker is not whole"
            continue
        if any(hmac.compare_digest(_compute_mac(key, text), mac) for key in members.keys):
            return fields
        why = "its marker is not signed with the cluster's key"
    raise ConfigError(why)


def parse_marker(members: ClusterContext, sender: str, answer: HttpResponse) -> Marker:
    """The verified marker of `sender` about this node. Raises `BadInput` if there is none."""
    if answer.status != 200:
        raise ConfigError(f"it has no marker for us (status {answer.status})")
    if not answer.is_complete:
        raise ConfigError("its marker is too large")
    fields = extract_verified_fields(members, answer.body.decode("utf-8", "replace"))
    right = {"members": compute_members_digest(members), "from": sender, "to": members.node_name}
    for name, value in right.items():
        if fields.get(name) != value:
            raise ConfigError(f"its marker is for another {name}")
    try:
        fields = upgrade_legacy_marker_fields(fields, members.order.index(sender))
        marker: Marker = from_json(Marker, fields)
    except (TypeError, KeyError, ValueError) as error:
        raise ConfigError(f"its marker is of another version of the agent: {error}") from error
    return marker


def read_page(path: Path, limit_characters: int = 1 << 20) -> str:
    """A page of ours, "" for none.

    No link: whoever owns Apache's folder would have us publish what root alone may read.
    """
    with contextlib.suppress(OSError):
        opened = open_regular_file(path, os.O_RDONLY)
        with os.fdopen(opened, encoding="utf-8", errors="replace") as file:
            return file.read(limit_characters)
    return ""


def remove_markers(folder: Path) -> None:
    """Remove all markers from Apache's folder. Raises `OSError`."""
    for path in [*folder.glob("*.html")]:
        if MARKER_OPEN_TAG in read_page(path, 8192):  # others' may be many, and large
            remove_path(path)
