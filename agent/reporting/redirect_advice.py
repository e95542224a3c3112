"""Point out a service check that only gets a redirect to HTTPS.

A proxy sends that redirect without asking the service, so the check passes during a hang.
"""

import json
import re
import shlex
from collections.abc import Iterator
from pathlib import Path
from urllib.parse import urlsplit

from agent.util.files import read_optional_text
from agent.util.http_client import create_session, http_request
from agent.util.http_types import RequestError
from agent.util.paths import Paths

INSTALLED_CHECK_PATH = (
    "usr/local/lib/active-passive/check"  # agent/version/install/units.py writes it.
)
REDIRECT_STATUS_CODES = (301, 302, 303, 307, 308)
# These options change neither curl's request nor its handling of a redirect.
PLAIN_CURL_OPTION = r"-[fsSk]+|--fail|--silent|--show-error|(?:-m|--max-time|-o|--output|>) ?\S+"
PLAIN_CURL_PATTERN = re.compile(
    rf"(?:/usr/bin/)?curl(?: +(?:{PLAIN_CURL_OPTION}))*"
    rf""" +['"]?(http://[^\s'"$`;|]+)['"]?(?: +(?:{PLAIN_CURL_OPTION}))*"""
)
# This matches neither `localhost` nor an IP address.
SITE_NAME_PATTERN = re.compile(r"(?:[a-z0-9-]+\.)+[a-z][a-z0-9-]*")


def describe_redirected_check(paths: Paths) -> Iterator[str]:
    """Yield a warning if this node is active and its service check is redirected to HTTPS."""
    check = read_optional_text(Path(paths.root, INSTALLED_CHECK_PATH)) or ""
    url = find_checked_http_url(check.strip())
    if not url or not paths.probe.exists():
        return
    try:
        if location := fetch_https_redirect(url):
            yield format_redirect_warning(url, location)
    except (RequestError, ValueError):
        return  # The service check itself reports a server that does not answer.


def find_checked_http_url(check: str) -> str | None:
    """Return the http:// URL of a check that is only that URL, or a plain `curl` command."""
    if check.lower().startswith("http://"):
        return check
    match = PLAIN_CURL_PATTERN.fullmatch(check)
    return match[1] if match else None


def fetch_https_redirect(url: str) -> str | None:
    """Request a URL, and return the target if it redirects to its own path, or to /, over HTTPS.

    A redirect to any other page, such as a login form, usually comes from the service.
    """
    with create_session() as session:
        response = http_request(session, url, max_body_bytes=0)
    location = response.headers.get("Location", "")
    target = urlsplit(location)
    if response.status not in REDIRECT_STATUS_CODES or target.scheme != "https":
        return None
    return location if target.path in (urlsplit(url).path, "/", "") else None


def format_redirect_warning(checked_url: str, location: str) -> str:
    """Return the warning, with a check that requests the same page of the same host over HTTPS."""
    source = urlsplit(checked_url)
    target = urlsplit(location)
    advice = "To test the application, publish this line in [service]"
    site = target.hostname or ""
    if not SITE_NAME_PATTERN.fullmatch(site):
        # The proxy has only repeated the host of the request, for which it may have no certificate.
        site = "NAME"
        advice += ", with your site's domain name in place of NAME"
    if target.port:
        site += f":{target.port}"
    host = source.hostname or ""
    if ":" in host:
        host = f"[{host}]"
    url = source._replace(scheme="https", netloc=site).geturl()
    command = shlex.join(["curl", "-fsSk", "--noproxy", "*", "--connect-to", f"::{host}:", url])
    return (
        "the service check only gets a redirect to HTTPS. A proxy sends that even while the"
        f" application behind it hangs, so no failover would follow. {advice}:\n"
        f"    check = {json.dumps(command)}"
    )
