"""Fetch the markers, the signed heartbeat pages that the peers publish for this node."""

import functools
import time
from collections.abc import Mapping

import requests

from agent.protocol.context import ClusterContext
from agent.protocol.marker import MAX_MARKER_BYTES
from agent.protocol.state import ElectionState
from agent.util.background import BackgroundTasks, BackgroundWorker
from agent.util.http_client import http_request
from agent.util.http_types import ConnectionClosedError, HttpResponse, RequestError

# Apache's mod_evasive blocks a client until 10 s after its last request.
RATE_LIMIT_BACKOFF_SECONDS = 11


class PeerForbiddenError(RequestError):
    """A peer answered with HTTP status 403, as Apache does when it limits the request rate."""


def format_node_url(address: str, port: int) -> str:
    """Return the base URL of a node's web server."""
    return f"http://{address}" + (f":{port}" if port != 80 else "")


class PeerClient:
    """Polls the other nodes in parallel, with one thread and one connection for each."""

    def __init__(self, context: ClusterContext, state: ElectionState) -> None:
        self.node_name = context.node_name
        self.peer_names = context.peers
        self.timing = context.timing
        self.tasks = BackgroundTasks()
        self.fetchers: dict[str, BackgroundWorker[HttpResponse]] = {
            name: self.tasks.create_worker(f"poll_{name}") for name in context.peers
        }
        self.last_errors: dict[str, str] = {}  # A peer's entry is "" after a successful request.
        self.round_trip_seconds: dict[str, float] = {}  # This is each peer's fastest so far.
        self.blocked_until: dict[str, float] = {}  # A peer is not polled before this time.
        self.not_yet_reached = set(context.peers)  # These peers have not responded to this client.
        # These peers had a marker for this node when they last responded.
        self.peers_with_marker = {name for name, acked in state.acked_ms.items() if acked}

    def poll(
        self, base_urls: Mapping[str, str], wait_for: frozenset[str]
    ) -> dict[str, HttpResponse]:
        """Request every peer's heartbeat page in parallel, and return the responses by node name.

        Only the peers in `wait_for` are waited for. A late response is returned by a later poll.
        """
        responses: dict[str, HttpResponse] = {}
        self.collect_responses(responses, frozenset())  # These were too late for the last poll.
        for name in self.peer_names:
            fetcher = self.fetchers[name]
            is_blocked = time.monotonic() < self.blocked_until.get(name, 0.0)
            if not fetcher.is_pending and not is_blocked:
                fetcher.submit(functools.partial(self.fetch_marker, name, base_urls[name]))
        self.collect_responses(responses, wait_for)
        return responses

    def collect_responses(
        self, responses: dict[str, HttpResponse], wait_for: frozenset[str]
    ) -> None:
        """Add finished requests to `responses`, waiting only for the peers in `wait_for`."""
        deadline = time.monotonic() + self.timing.request_timeout_seconds
        pending = {name for name, fetcher in self.fetchers.items() if fetcher.is_pending}
        # The awaited peers come first and share one deadline. The others are then only checked.
        for name in (*wait_for, *(pending - wait_for)):
            timeout_seconds = deadline - time.monotonic() if name in wait_for else 0.0
            result = self.fetchers[name].result(timeout_seconds)
            if result is None:
                self.last_errors[name] = self.last_errors.get(name) or "no response yet"
                continue
            # A newer outcome replaces the peer's earlier response, even if it is an error.
            responses.pop(name, None)
            if isinstance(result, RequestError):
                self._record_error(name, result)
            else:
                responses[name] = result
                self._record_response(name, result)

    def _record_error(self, name: str, error: RequestError) -> None:
        """Remember why a request to a peer failed, and back off after a repeated status 403."""
        is_repeated = self.last_errors.get(name) == str(error)
        if isinstance(error, PeerForbiddenError) and is_repeated:
            self.blocked_until[name] = time.monotonic() + RATE_LIMIT_BACKOFF_SECONDS
        self.last_errors[name] = str(error)

    def _record_response(self, name: str, response: HttpResponse) -> None:
        """Record that a peer responded, and whether it sees this node.

        A peer publishes a marker, the heartbeat page `<this node>.html`, only while it can reach
        this node. Status 200 therefore means that it does, and 404 that it does not. `fetch_marker`
        uses `peers_with_marker` to notice when the page disappears.
        """
        self.last_errors[name] = ""
        if response.status == 200:
            self.peers_with_marker.add(name)
        else:
            self.peers_with_marker.discard(name)
        self.not_yet_reached.discard(name)

    def fetch_marker(self, name: str, base_url: str, session: requests.Session) -> HttpResponse:
        """Fetch the heartbeat page (marker) that a peer publishes for this node.

        Returns a response with status 200 or 404, and raises `RequestError` for anything else.
        """
        session.headers["Cache-Control"] = "no-cache"  # A cache would return stale markers.
        url = f"{base_url}/{self.node_name}.html"
        if name in self.not_yet_reached:
            # No poll waits for a peer's first response, so the request may take longer.
            timeout = self.timing.connect_timeout_seconds
            round_trips = 2  # Opening the connection takes one of them.
        else:
            timeout = self.timing.request_timeout_seconds
            round_trips = 1
        started_at = time.monotonic()
        try:
            response = http_request(
                session, url, timeout_seconds=timeout, max_body_bytes=MAX_MARKER_BYTES
            )
        except ConnectionClosedError:
            # The peer closed the idle connection, so retry on a new one.
            response = http_request(
                session, url, timeout_seconds=timeout, max_body_bytes=MAX_MARKER_BYTES
            )
        seconds = (time.monotonic() - started_at) / round_trips
        # status.json shows the fastest request, because it best reflects the network's own latency.
        self.round_trip_seconds[name] = min(seconds, self.round_trip_seconds.get(name, seconds))
        if response.status == 403:
            raise PeerForbiddenError("HTTP status 403")
        if response.status not in (200, 404):
            raise RequestError(f"HTTP status {response.status}")
        # A 404 normally means that the peer cannot reach this node, and has withdrawn its marker.
        # If its status page is gone as well, another program has emptied its document root. That is
        # raised as an error, so that the status shows the real cause.
        if response.status == 404 and name in self.peers_with_marker:
            status_page = http_request(session, f"{base_url}/status.json", timeout_seconds=timeout)
            if status_page.status == 404:
                raise RequestError(
                    "the heartbeat and status files were deleted from the peer's document root"
                )
        return response
