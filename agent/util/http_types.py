"""Define the response and the errors of a request, without depending on an HTTP library."""

from collections.abc import Mapping
from typing import NamedTuple


class RequestError(Exception):
    """An HTTP request or an external program gave no usable response. The message says why."""


class CommandTimeoutError(RequestError):
    """A program was killed because it did not finish in time."""


class ConnectionClosedError(RequestError):
    """The server closed the connection without responding, as it may do with an idle one."""


class HttpResponse(NamedTuple):
    """The status, body and headers of an HTTP response."""

    status: int
    body: bytes
    headers: Mapping[str, str]
    is_complete: bool  # False if the body was truncated at the size limit, or was not read.
