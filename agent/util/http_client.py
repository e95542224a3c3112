"""Send the agent's HTTP requests, with limits on waiting time and response size."""

import contextlib
import functools
import re
from collections.abc import Callable, Mapping
from http.client import HTTPException
from pathlib import Path
from typing import Any

import requests
from requests.utils import get_environ_proxies

# requests wraps these errors while it connects, but not while the raw body is read.
from urllib3.exceptions import HTTPError, ProtocolError

from agent.util.http_types import ConnectionClosedError, HttpResponse, RequestError

SYSTEM_CA_BUNDLE = Path("/etc/ssl/certs/ca-certificates.crt")  # Debian and Ubuntu keep it here.
# This matches the TLS errors for an untrusted or expired certificate, and for a wrong host name.
CERTIFICATE_ERROR_PATTERN = re.compile("CERTIFICATE_VERIFY_FAILED|CertificateError")


def create_session() -> requests.Session:
    """Create an HTTP session that ignores proxies and credentials from the environment.

    Azure's instance metadata service must be reached without a proxy.
    """
    session = requests.Session()
    session.trust_env = False
    if SYSTEM_CA_BUNDLE.exists():
        # The bundle that pip installs lacks an organization's own certificate authorities.
        session.verify = str(SYSTEM_CA_BUNDLE)
    session.headers.clear()
    session.headers.update({"User-Agent": "azure-active-passive-cluster", "Accept": "*/*"})
    return session


@functools.lru_cache(maxsize=64)
def build_http_request(
    url: str, headers: tuple[tuple[str, Any], ...], content: str | None
) -> requests.PreparedRequest:
    """Return a request that is ready to be sent. Most recur in every cycle, so it is cached."""
    method = "GET" if content is None else "POST"
    return requests.Request(method, url, dict(headers), data=content).prepare()


def http_request(
    session: requests.Session,
    url: str,
    *,
    timeout_seconds: float = 2.0,
    max_body_bytes: int = 8192,
    headers: Mapping[str, str] | None = None,
    content: str | None = None,
) -> HttpResponse:
    """Send a GET request, or a POST request if `content` is given, and return the response.

    Raises `RequestError` if no valid response arrives. `timeout_seconds` limits each wait for the
    network, not the total time. To limit the total, send the request from a `BackgroundWorker`.
    """
    all_headers = {**session.headers, **(headers or {})}
    try:
        request = build_http_request(url, tuple(all_headers.items()), content)
        # `session.request` would read the body of a redirect without limit, and is much slower.
        with session.get_adapter(url).send(
            request,
            stream=True,
            timeout=timeout_seconds,
            verify=session.verify or True,
            proxies=session.proxies,
        ) as response:
            return read_limited_response(response, max_body_bytes)
    except requests.Timeout as error:
        raise RequestError(f"no response within {timeout_seconds:g} s") from error
    except requests.ConnectionError as error:
        raise translate_connection_error(error) from error
    except (requests.RequestException, HTTPError, HTTPException, OSError, ValueError) as error:
        raise RequestError(f"invalid HTTP response ({type(error).__name__})") from error


def read_limited_response(response: requests.Response, max_body_bytes: int) -> HttpResponse:
    """Read a streamed response, and truncate its body at `max_body_bytes`.

    With a limit of 0, this does not wait for the body, which may never arrive.
    """
    if not max_body_bytes:
        return HttpResponse(response.status_code, b"", response.headers, is_complete=False)
    body = response.raw.read(max_body_bytes + 1, decode_content=False)
    declared_length = response.headers.get("Content-Length", str(len(body)))
    is_within_limit = len(body) <= max_body_bytes
    # urllib3 accepts a body that is shorter than its Content-Length.
    if is_within_limit and declared_length != str(len(body)):
        raise RequestError("the HTTP response is incomplete")
    return HttpResponse(
        response.status_code, body[:max_body_bytes], response.headers, is_complete=is_within_limit
    )


def translate_connection_error(error: requests.ConnectionError) -> RequestError:
    """Convert a connection error of the requests library to the matching `RequestError`."""
    if CERTIFICATE_ERROR_PATTERN.search(str(error)):
        return RequestError("the server's TLS certificate is not trusted")
    # urllib3 raises `ProtocolError` if the server drops a connection that was already open.
    if error.args and isinstance(error.args[0], ProtocolError):
        return ConnectionClosedError("connection closed by the server")
    return RequestError("connection failed")


def request_with_proxy_fallback(
    session: requests.Session, url: str, send_request: Callable[[], Any]
) -> Any:
    """Send a request through the environment's proxy for `url`, or directly if that fails.

    Returns the result of `send_request`. Later requests of the session take the same route. Do not
    use this for peers or the metadata service, which must never be reached through a proxy.
    """
    session.proxies = get_environ_proxies(url)
    if session.proxies:
        with contextlib.suppress(RequestError):
            return send_request()
        session.proxies = {}
    return send_request()
