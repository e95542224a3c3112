"""What comes back from others: an answer, or none."""

from collections.abc import Mapping
from typing import NamedTuple


class RequestError(Exception):
    """There was no usable answer. The text says why."""


class ConnectionClosedError(RequestError):
    """The server closed the connection first, as it may do with one that was kept open."""


class HttpResponse(NamedTuple):
    """An HTTP answer. Its body is cut at the limit of the request, and `whole` is False then."""

    status: int
    body: bytes
    headers: Mapping[str, str]
    is_complete: bool
