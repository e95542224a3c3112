"""Asks the other nodes for their markers about this one."""

import functools
import time
from collections.abc import Mapping

import requests

from agent.protocol.context import ClusterContext
from agent.protocol.state import ElectionState
from agent.util.background import BackgroundTasks, BackgroundWorker
from agent.util.http_client import http_request
from agent.util.http_types import ConnectionClosedError, HttpResponse, RequestError


def format_node_url(address: str, port: int) -> str:
    """The URL of a node's web server."""
    return f"http://{address}" + (f":{port}" if port != 80 else "")


class PeerClient:
    """The other nodes, as this one asks them."""

    def __init__(self, members: ClusterContext, state: ElectionState) -> None:
        self.node_name, self.peer_names, self.timing = (
            members.node_name,
            members.peers,
            members.timing,
        )
        self.tasks = BackgroundTasks()
        self.fetchers: dict[str, BackgroundWorker[HttpResponse]] = {
            name: self.tasks.create_worker() for name in members.peers
        }
        self.last_errors: dict[str, str] = {}  # peer -> why its last answer was missing
        self.round_trip_seconds: dict[
            str, float
        ] = {}  # peer -> seconds of its fastest answer in this run
        self.blocked_until: dict[str, float] = {}  # peer -> when to ask it again
        self.not_yet_reached = set(members.peers)  # have not answered in this run
        self.peers_with_marker = {
            name for name, stamps in state.acked_ms.items() if stamps
        }  # at last

    def poll(self, sites: Mapping[str, str], wait_for: frozenset[str]) -> dict[str, HttpResponse]:
        """Ask all at once, at these URLs. A late answer counts in a later poll."""
        replies: dict[str, HttpResponse] = {}
        self.collect_responses(replies, frozenset())  # answers that were too late for the last poll
        for name in self.peer_names:
            refused = time.monotonic() < self.blocked_until.get(name, 0.0)
            if not self.fetchers[name].is_pending and not refused:
                self.fetchers[name].submit(functools.partial(self.fetch_marker, name, sites[name]))
        self.collect_responses(replies, wait_for)
        return replies

    def collect_responses(self, replies: dict[str, HttpResponse], wait_for: frozenset[str]) -> None:
        """Collect the answers that have arrived, and wait for those of some peers."""
        deadline = time.monotonic() + self.timing.request_timeout_seconds
        pending = {name for name, fetcher in self.fetchers.items() if fetcher.is_pending}
        for name in (*wait_for, *(pending - wait_for)):
            patience_seconds = deadline - time.monotonic() if name in wait_for else 0.0
            outcome = self.fetchers[name].result(patience_seconds)
            if outcome is None:
                self.last_errors[name] = self.last_errors.get(name) or "no answer yet"
                continue
            replies.pop(name, None)
            if isinstance(outcome, RequestError):
                if str(outcome) == self.last_errors.get(name) == "status 403":
                    # mod_evasive blocks for 10 s after the last request.
                    self.blocked_until[name] = time.monotonic() + 11
                self.last_errors[name] = str(outcome)
            else:
                self.last_errors[name], replies[name] = "", outcome
                (
                    self.peers_with_marker.add
                    if outcome.status == 200
                    else self.peers_with_marker.discard
                )(name)
                self.not_yet_reached.discard(name)

    def fetch_marker(self, name: str, site: str, session: requests.Session) -> HttpResponse:
        """Ask a peer for its marker about us."""
        times = self.timing
        session.headers["Cache-Control"] = "no-cache"  # or a cache answers with old markers
        url = f"{site}/{self.node_name}.html"
        # No poll waits for the first answer, so it may take longer.
        is_first = name in self.not_yet_reached
        patience = times.connect_timeout_seconds if is_first else times.request_timeout_seconds
        began = time.monotonic()
        try:
            marker = http_request(session, url, timeout_seconds=patience)
        except ConnectionClosedError:  # try again, on a new connection
            marker = http_request(session, url, timeout_seconds=patience)
        seconds = (time.monotonic() - began) / (1 + is_first)  # a new connection takes one, too
        self.round_trip_seconds[name] = min(seconds, self.round_trip_seconds.get(name, seconds))
        if marker.status not in (200, 404):
            raise RequestError(f"status {marker.status}")
        # A peer that no longer sees us has removed only this page. Somebody else deletes all.
        if marker.status == 404 and name in self.peers_with_marker:
            status = http_request(session, f"{site}/status.json", timeout_seconds=patience).status
            if status == 404:
                raise RequestError("all its pages were deleted")
        return marker
