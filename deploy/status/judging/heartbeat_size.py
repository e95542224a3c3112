"""Checks that the nodes' heartbeats have room for another cluster key, before one is published.

A heartbeat page has one signed copy of its content for each key. The nodes retire old keys only
while all of them are up.
"""

import json
from contextlib import suppress
from http import HTTPStatus

from agent.protocol.marker import (
    MARKER_CLOSE_TAG,
    MARKER_OPEN_TAG,
    MAX_MARKER_BYTES,
    MIN_MARKER_UNITS,
    Marker,
    format_signed_copy,
    shorten_marker,
)
from agent.util.json_codec import from_json, json_fields
from deploy import CommandError
from deploy.status.explaining.hints import format_name_list
from deploy.status.judging.cluster_view import fetch_cluster_view
from deploy.status.reading.fetch import PARSE_ERRORS, ClusterEndpoints, fetch_url

HEARTBEAT_RESERVE_BYTES = 300  # A heartbeat grows a little while its node reports a fault.


def predict_page_bytes(page: str) -> int:
    """Return the size of a heartbeat page with one more key. Raises one of `PARSE_ERRORS`."""
    heading, *copies = page.split(MARKER_OPEN_TAG)
    if not copies:
        raise ValueError("the page is not a heartbeat")
    fields = json.loads(copies[-1].partition(MARKER_CLOSE_TAG)[0])
    marker = shorten_marker(from_json(Marker, fields), MIN_MARKER_UNITS)
    extra_fields = {key: fields[key] for key in fields if key not in json_fields(Marker)}
    copy = format_signed_copy(b"", marker, extra_fields)
    return len(heading) + (len(copies) + 1) * len(copy) + HEARTBEAT_RESERVE_BYTES


def validate_room_for_key(cluster: ClusterEndpoints) -> None:
    """Raise `CommandError` if another cluster key would make a node's heartbeat too large."""
    view = fetch_cluster_view(cluster)
    down_nodes = [node.node for node in view.nodes if not node.is_reachable]
    for node in view.nodes:
        # A node has pages only for the peers that it reaches, and they are all alike.
        peers = [name for name in node.reachable or () if name in cluster.node_urls]
        peer = next((name for name in peers if name != node.node), None)
        if peer is None:
            continue
        response = fetch_url(f"{cluster.node_urls[node.node]}/{peer}.html")
        if response.status_code != HTTPStatus.OK:
            continue
        with suppress(*PARSE_ERRORS):  # The peers cannot read such a page either.
            size = predict_page_bytes(response.body.decode())
            if size > MAX_MARKER_BYTES:
                raise CommandError(
                    "The key was not rotated, because another key would make the heartbeats of"
                    f" {node.node} too large for the other nodes to read."
                    f" {advise_on_full_heartbeat(down_nodes)}"
                )


def advise_on_full_heartbeat(down_nodes: list[str]) -> str:
    """Return how to make room for another key."""
    if down_nodes:
        return (
            f"The nodes keep their old keys until all of them are up. Start or replace"
            f" {format_name_list(down_nodes)}, wait a minute, and run this command again."
        )
    return "Wait a minute, in which the nodes retire their old keys, and run this command again."
