"""Checks that the service answers. service-check.service runs this program on the active node.

Usage:
    service-check.py wait FILE     Wait for the first success. The unit limits the time.
    service-check.py watch FILE    Fail as soon as three checks in a row have failed.

FILE contains the check: a shell command, an http(s) URL, or "listen:PORT".
"""

import contextlib
import ctypes
import http.client
import os
import signal
import ssl
import subprocess
import sys
import time
from pathlib import Path
from typing import NoReturn
from urllib.parse import urlsplit

from agent.installer.description import LISTEN_PREFIX, URL_PREFIXES

CHECK_INTERVAL_SECONDS = 5.0  # A check may take this long, too.
WAIT_INTERVAL_SECONDS = 0.5
MAX_FAILURES = 3
KILL_SECONDS = 1.0
PR_SET_CHILD_SUBREAPER = 36  # With this prctl option, a process adopts its orphaned descendants.
TCP_LISTEN_STATE = "0A"


class CheckError(Exception):
    """A check has failed."""


def list_children() -> list[int]:
    """Return the IDs of this process's children."""
    children = []
    for path in Path("/proc").glob("[0-9]*/stat"):
        with contextlib.suppress(OSError):  # The process may have ended.
            # The state and the parent follow the program's name, which is in parentheses.
            if int(path.read_bytes().rpartition(b")")[2].split()[1]) == os.getpid():
                children.append(int(path.parent.name))
    return children


def kill_descendants() -> None:
    """Kill whatever a check has left running, even in another session.

    SIGTERM would not do: `mariadb-admin`, for one, ignores it while it waits for the server.
    """
    deadline = time.monotonic() + KILL_SECONDS  # A process that waits for a disk cannot be killed.
    with contextlib.suppress(ChildProcessError):  # No child is left.
        while time.monotonic() < deadline:
            if os.waitpid(-1, os.WNOHANG)[0]:
                continue
            for child in list_children():
                os.kill(child, signal.SIGKILL)
            time.sleep(0.01)


def run_check_command(command: str, timeout_seconds: float) -> None:
    """Run a shell command, and raise `CheckError` unless it succeeds in time."""
    process = subprocess.Popen(
        ["/bin/sh", "-c", command], stdin=subprocess.DEVNULL, stdout=subprocess.DEVNULL
    )
    try:
        exit_code = process.wait(timeout_seconds)
    except subprocess.TimeoutExpired:
        raise CheckError(f"the command did not end within {timeout_seconds:g} s") from None
    finally:
        kill_descendants()
        process.poll()
    if exit_code:
        raise CheckError(f"the command ended with exit code {exit_code}")


def raise_timeout(*_: object) -> NoReturn:
    """Interrupt a request that has taken too long."""
    raise TimeoutError("timed out")


def request_url(url: str, timeout_seconds: float) -> None:
    """Request a URL, and raise `CheckError` unless the response has a status below 400 in time."""
    parts = urlsplit(url)
    host = parts.hostname or ""
    connection = http.client.HTTPConnection(host, parts.port or http.client.HTTP_PORT)
    if parts.scheme == "https":
        # The certificate names the cluster's public address, and not this node.
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname = False
        context.verify_mode = ssl.CERT_NONE
        port = parts.port or http.client.HTTPS_PORT
        connection = http.client.HTTPSConnection(host, port, context=context)
    # A socket's timeout would begin again with each byte that arrives.
    signal.signal(signal.SIGALRM, raise_timeout)
    signal.setitimer(signal.ITIMER_REAL, timeout_seconds)
    try:
        connection.request("GET", parts._replace(scheme="", netloc="", fragment="").geturl() or "/")
        response = connection.getresponse()
        response.read(1 << 16)  # Many servers log an error if the client leaves without reading.
    except (OSError, http.client.HTTPException) as error:
        raise CheckError(f"the request failed: {str(error).strip()}") from None
    finally:
        signal.setitimer(signal.ITIMER_REAL, 0)
        connection.close()
    if response.status >= http.HTTPStatus.BAD_REQUEST:
        raise CheckError(f"the response has status {response.status}")


def require_listener(port: int) -> None:
    """Raise `CheckError` unless a process listens on a TCP port.

    A connection would tell no more, and many servers log or ban clients that send nothing.
    """
    for table in ("tcp", "tcp6"):
        with contextlib.suppress(FileNotFoundError), Path("/proc/net", table).open("rb") as file:
            for line in file:
                _, local_address, _, state, *_ = line.decode().split()
                if state == TCP_LISTEN_STATE and local_address.endswith(f":{port:04X}"):
                    return
    raise CheckError(f"nothing listens on port {port}")


def find_failure(check: str, timeout_seconds: float) -> str | None:
    """Run the check once, and return why it has failed, or None."""
    try:
        if check.startswith(LISTEN_PREFIX):
            require_listener(int(check.removeprefix(LISTEN_PREFIX)))
        elif check.lower().startswith(URL_PREFIXES):
            request_url(check, timeout_seconds)
        else:
            run_check_command(check, timeout_seconds)
    except CheckError as error:
        return str(error)
    return None


def wait_for_success(check: str, timeout_seconds: float) -> None:
    """Repeat the check until it succeeds."""
    last_failure = None
    while failure := find_failure(check, timeout_seconds):
        if failure != last_failure:
            print(f"The service is not ready yet: {failure}.", flush=True)
        last_failure = failure
        time.sleep(WAIT_INTERVAL_SECONDS)


def watch_service(check: str, interval_seconds: float) -> None:
    """Repeat the check at a fixed interval, and return when it has failed too often in a row."""
    failure_count = 0
    started_at = time.monotonic()
    while failure_count < MAX_FAILURES:
        time.sleep(max(0, started_at + interval_seconds - time.monotonic()))
        started_at = time.monotonic()
        if failure := find_failure(check, interval_seconds):
            failure_count += 1
            print(f"Check {failure_count} of {MAX_FAILURES} has failed: {failure}.", flush=True)
        else:
            failure_count = 0


def main() -> None:
    """Run the mode that the command line names."""
    ctypes.CDLL(None).prctl(PR_SET_CHILD_SUBREAPER, ctypes.c_ulong(1))
    match sys.argv[1:]:
        case ["wait", path]:
            wait_for_success(Path(path).read_text(encoding="utf-8").strip(), CHECK_INTERVAL_SECONDS)
        case ["watch", path]:
            watch_service(Path(path).read_text(encoding="utf-8").strip(), CHECK_INTERVAL_SECONDS)
            sys.exit("The service does not answer.")
        case _:
            print(__doc__, file=sys.stderr)
            sys.exit(2)


if __name__ == "__main__":
    main()
