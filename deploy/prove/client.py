"""Clients that ask the load balancer while something happens."""

import json
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager, suppress
from http.client import HTTPConnection, HTTPException
from threading import Event, Thread
from urllib.parse import urlsplit

from deploy.status.fetch import FETCH_TIMEOUT_SECONDS, PARSE_ERRORS, fetch_url, parse_json_object

STATUS_PATH = "/status.json"
NO_RESPONDER = "nobody"


def fetch_responding_node(balancer: str) -> str:
    """Who answers on a new connection; or what came instead."""
    answer = fetch_url(f"{balancer.rstrip('/')}{STATUS_PATH}")
    if answer.status_code != 200:
        return answer.description
    with suppress(*PARSE_ERRORS):
        return str(parse_json_object(answer.body)["node"])
    return "no page of a node"


@contextmanager
def poll_in_background(ask: Callable[[], str], interval_seconds: float) -> Iterator[list[str]]:
    """Ask again and again until the block ends; what came, in order."""
    came: list[str] = []
    ends = Event()

    def run() -> None:
        while not ends.wait(interval_seconds):
            came.append(ask())

    thread = Thread(target=run, daemon=True)
    thread.start()
    try:
        yield came
    finally:
        ends.set()
        thread.join()


@contextmanager
def poll_on_persistent_connection(balancer: str) -> Iterator[list[str]]:
    """Who answers on a connection that stays open until the block ends."""
    parts = urlsplit(balancer)
    with closing(HTTPConnection(parts.netloc, timeout=5 * FETCH_TIMEOUT_SECONDS)) as connection:
        connection.connect()
        connection.auto_open = 0  # no new one in its place

        def ask() -> str:
            with suppress(OSError, HTTPException, *PARSE_ERRORS):
                connection.request("GET", STATUS_PATH)
                return str(json.loads(connection.getresponse().read())["node"])
            connection.close()
            return NO_RESPONDER

        # Apache closes a connection that rests for 5 s, or has asked 100 times.
        with poll_in_background(ask, interval_seconds=2) as came:
            yield came
