"""HTTP: all requests of the agent."""

import contextlib
import re
from collections.abc import Callable, Mapping
from http.client import HTTPException
from pathlib import Path
from typing import Any

import requests
from requests.utils import get_environ_proxies

# What requests lets through while a body is read, and what it has inside.
from urllib3.exceptions import HTTPError, ProtocolError

from agent.util.http_types import ConnectionClosedError, HttpResponse, RequestError

SYSTEM_CA_BUNDLE = Path("/etc/ssl/certs/ca-certificates.crt")  # of Debian and Ubuntu
CERTIFICATE_ERROR_PATTERN = re.compile(
    "CERTIFICATE_VERIFY_FAILED|CertificateError"
)  # in errors of TLS


class NoRedirectSession(requests.Session):
    """A session that knows no redirects: to see where one leads, requests reads all of its body."""

    def get_redirect_target(self, resp: requests.Response) -> None:
        """None, always."""


def create_session() -> requests.Session:
    """A session without the environment's proxy and credentials: metadata is asked directly."""
    session = NoRedirectSession()
    session.trust_env = False
    if SYSTEM_CA_BUNDLE.exists():  # those that pip brings lack the company's own
        session.verify = str(SYSTEM_CA_BUNDLE)
    session.headers.clear()
    session.headers.update({"User-Agent": "azure-active-passive-cluster", "Accept": "*/*"})
    return session


def http_request(
    session: requests.Session,
    url: str,
    *,
    timeout_seconds: float = 2.0,
    max_body_bytes: int = 8192,
    headers: Mapping[str, str] | None = None,
    content: str | None = None,
) -> HttpResponse:
    """GET, or POST `content`. Raises `Unanswered`. If `limit_bytes` is 0, it reads no body.

    `timeout_seconds` limits each wait for the network, not their sum. Ask from a thread (`Asker`)
    if the sum must have a limit, too.
    """
    try:
        verb = "GET" if content is None else "POST"
        options: dict[str, Any] = {"headers": headers, "data": content, "timeout": timeout_seconds}
        with session.request(verb, url, allow_redirects=False, stream=True, **options) as response:
            if not max_body_bytes:  # the rest may never come
                return HttpResponse(response.status_code, b"", response.headers, is_complete=False)
            body = response.raw.read(max_body_bytes + 1, decode_content=False)
            promised = response.headers.get("Content-Length", str(len(body)))
            whole = len(body) <= max_body_bytes
            if whole and promised != str(len(body)):
                raise RequestError("its answer is not whole")  # urllib3 does not mind
            return HttpResponse(
                response.status_code, body[:max_body_bytes], response.headers, whole
            )
    except requests.Timeout as error:
        raise RequestError(f"no answer within {timeout_seconds:g} s") from error
    except requests.ConnectionError as error:
        raise translate_connection_error(error) from error
    except (requests.RequestException, HTTPError, HTTPException, OSError, ValueError) as error:
        raise RequestError(f"no proper answer ({type(error).__name__})") from error


def translate_connection_error(error: requests.ConnectionError) -> RequestError:
    """An expired certificate, or one for another name, is not trusted, either."""
    if CERTIFICATE_ERROR_PATTERN.search(str(error)):
        return RequestError("its certificate is not trusted")
    hung_up = isinstance(error.args and error.args[0], ProtocolError)
    return (ConnectionClosedError if hung_up else RequestError)("no connection")


def request_with_proxy_fallback(session: requests.Session, url: str, ask: Callable[[], Any]) -> Any:
    """Ask by the environment's proxy for this address, else directly: the proxy may be gone.

    Later requests of the session go the same way. Nodes and metadata are never asked by a proxy.
    """
    session.proxies = get_environ_proxies(url)
    if session.proxies:
        with contextlib.suppress(RequestError):
            return ask()
        session.proxies = {}
    return ask()
