"""Stay visible to agents of version 0.3.0, which ignore a peer that has no index page."""

import contextlib

import requests

from agent.config.timing import Timing
from agent.update.install import write_index_page
from agent.util.http_client import http_request
from agent.util.paths import Paths


def ensure_index_page(session: requests.Session, url: str, paths: Paths, timing: Timing) -> None:
    """Write an index page if this node's Apache serves none. Raises `RequestError`."""
    response = http_request(session, f"{url}/", timeout_seconds=timing.request_timeout_seconds)
    if response.status in (403, 404):
        with contextlib.suppress(OSError):
            write_index_page(paths)
