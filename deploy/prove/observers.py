"""HTTP clients that record which node answers behind the load balancer during a check."""

import json
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager, suppress
from http.client import HTTPConnection, HTTPException
from threading import Event, Thread
from urllib.parse import urlsplit

from deploy.status.reading.fetch import (
    FETCH_TIMEOUT_SECONDS,
    PARSE_ERRORS,
    fetch_url,
    parse_json_object,
)

STATUS_PATH = "/status.json"
NO_RESPONDER = "nobody"


def fetch_responding_node(balancer_url: str) -> str:
    """Return the name of the node that answers a new load balancer connection, or an error text."""
    response = fetch_url(f"{balancer_url.rstrip('/')}{STATUS_PATH}")
    if response.status_code != 200:
        return response.description
    with suppress(*PARSE_ERRORS):
        return str(parse_json_object(response.body)["node"])
    return "a response that is not a node's status"


@contextmanager
def poll_in_background(poll: Callable[[], str], interval_seconds: float) -> Iterator[list[str]]:
    """Call `poll` repeatedly in a thread during the `with` block, and yield the result list."""
    results: list[str] = []
    stop = Event()

    def run() -> None:
        results.append(poll())
        while not stop.wait(interval_seconds):
            results.append(poll())

    thread = Thread(target=run, daemon=True)
    thread.start()
    try:
        yield results
    finally:
        stop.set()
        thread.join()


@contextmanager
def poll_on_persistent_connection(balancer_url: str) -> Iterator[list[str]]:
    """Poll the load balancer over one keep-alive connection while the `with` block runs.

    Yield the growing list of the node names that answered, with "nobody" for each failed request.
    """
    parts = urlsplit(balancer_url)
    with closing(HTTPConnection(parts.netloc, timeout=5 * FETCH_TIMEOUT_SECONDS)) as connection:
        connection.connect()
        connection.auto_open = 0  # Do not reconnect if the connection closes.

        def fetch_responder() -> str:
            with suppress(OSError, HTTPException, *PARSE_ERRORS):
                connection.request("GET", STATUS_PATH)
                return str(json.loads(connection.getresponse().read())["node"])
            connection.close()
            return NO_RESPONDER

        # Apache closes a connection after 5 idle seconds or 100 requests.
        with poll_in_background(fetch_responder, interval_seconds=2) as responders:
            yield responders
