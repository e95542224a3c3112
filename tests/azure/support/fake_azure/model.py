"""The data types that the parts of the fake share."""

import json
import threading
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Any

Body = dict[str, Any]


class AzureError(Exception):
    """An error response of Azure, with its HTTP status, error code and message."""

    def __init__(self, status, code, message, **more):
        super().__init__(message)
        self.status = status
        self.headers = dict(more.pop("headers", {}))
        self.error = {
            "code": code,
            "message": message,
            **more,
        }  # Such as details or additionalInfo.

    def to_response(self):
        """Return the HTTP response for this error."""
        return Response(self.status, {"error": self.error}, self.headers)


@dataclass(frozen=True)
class Request:
    """An incoming request. `path` keeps its letter case and percent-encoding."""

    method: str
    path: str
    query: Mapping[str, str]
    headers: Mapping[str, str]
    data: bytes
    names: Mapping[str, str] = field(default_factory=dict)  # The parameters in the route's path.

    @property
    def body(self):
        """The parsed JSON body."""
        try:
            body = json.loads(self.data or b"{}")
        except ValueError as error:
            raise AzureError(400, "InvalidRequestContent", f"not JSON: {error}") from error
        if not isinstance(body, dict):
            raise AzureError(400, "InvalidRequestContent", "the body must be an object")
        return body


@dataclass(frozen=True)
class Response:
    """An HTTP response, whose body is JSON or bytes."""

    status: int
    body: Body | list[Body] | bytes | None = None
    headers: Mapping[str, str] = field(default_factory=dict)

    def data(self):
        """Return the body as bytes."""
        if isinstance(self.body, bytes):
            return self.body
        return b"" if self.body is None else json.dumps(self.body).encode()


@dataclass
class Operation:
    """A long-running operation. `end` is called once, at the monotonic time `done_at`."""

    name: str
    done_at: float
    end: Callable[[], None]
    target: str
    namespace: str
    api_version: str
    failure: Body | None = None  # The error that polling returns.
    preempted: bool = False  # A newer operation completes the resource instead.
    ended: bool = False


@dataclass
class Fault:
    """A failure to inject into the next `times` requests that `matches` selects.

    `kind` is one of:

    - "throttled" (429), "unavailable" (503), "busy" (409) or "retryable" (429): a transient error.
    - "refused": an error with the given `status`, `code`, `message` and `more`.
    - "fails": the request is accepted, but its operation fails with that error.
    - "preempted": the operation fails, but a newer one completes the resource.
    - "cut" or "cut after": the connection drops before or after the request takes effect.
    - "kill" or "kill after": the client is killed before or after the request takes effect.
    - A key of `server.PROXY_BODIES`: a proxy responds instead of Azure.
    """

    matches: Callable[[Request], bool]
    kind: str
    times: int = 1
    code: str = "AllocationFailed"
    message: str = "Allocation failed. We do not have sufficient capacity in this zone."
    retry_after: int = 1  # In seconds, for "throttled" and "retryable".
    status: int = 409
    more: Body = field(default_factory=dict)  # Extra fields of the error.


def is_poll(path):
    """Return whether a path polls a long-running operation."""
    fragments = ("/operations/", "/operationresults/", "/asyncoperations/")
    return any(fragment in path.lower() for fragment in fragments)


@dataclass(frozen=True)
class LogEntry:
    """A request and its response."""

    request: Request
    status: int
    answer: bytes
    begun: float
    ended: float


@dataclass
class RequestLog:
    """All requests, in the order in which they finished."""

    records: list[LogEntry] = field(default_factory=list)
    lock: threading.Lock = field(default_factory=threading.Lock)

    def add(self, record):
        with self.lock:
            self.records.append(record)

    def list_requests(self, *methods):
        """Return the requests that used one of the HTTP methods."""
        return [record.request for record in self.records if record.request.method in methods]
