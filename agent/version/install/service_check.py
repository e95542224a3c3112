"""Checks that the service answers. service-check.service runs this program on the active node.

Usage:
    service-check.py wait FILE SECONDS RECORD     Wait for the first success, without a time limit.
    service-check.py watch FILE SECONDS RECORD    Fail when no check has succeeded for SECONDS.

FILE contains the check: a shell command, an http(s) URL, or "listen:PORT". SECONDS is the
value of `silence_seconds`. While the check fails, the file RECORD tells the agent why.
"""

import contextlib
import ctypes
import http.client
import ipaddress
import math
import os
import signal
import ssl
import subprocess
import sys
import time
from pathlib import Path
from typing import NoReturn
from urllib.parse import urlsplit

from agent.version.install.description import LISTEN_PREFIX, URL_PREFIXES

CHECK_INTERVAL_SECONDS = 5.0
WAIT_INTERVAL_SECONDS = 0.5
LAST_CHECKS = 2  # However long one check has taken, this many more must fail before a failover.
KILL_SECONDS = 1.0
PR_SET_CHILD_SUBREAPER = 36  # With this prctl option, a process adopts its orphaned descendants.
TCP_LISTEN_STATE = "0A"


class CheckError(Exception):
    """A check has failed."""

    def __init__(self, message: str, kind: str, number: float) -> None:
        """Create the error. Only the journal gets `message`, which may quote the service.

        The agent publishes `kind` and `number`. agent/service/failures.py lists the kinds.
        """
        super().__init__(message)
        self.record = f"{kind} {number:g}\n"


def list_children() -> list[int]:
    """Return the PIDs of this process's children."""
    children = []
    for path in Path("/proc").glob("[0-9]*/stat"):
        with contextlib.suppress(OSError):  # The process may have ended.
            # The state and the parent follow the program's name, which is in parentheses.
            _state, parent_pid, *_ = path.read_bytes().rpartition(b")")[2].split()
            if int(parent_pid) == os.getpid():
                children.append(int(path.parent.name))
    return children


def kill_descendants() -> None:
    """Kill all processes that a check command has left running, even in another session.

    This process is a subreaper (see prctl(2)), so the orphans of each killed child become its
    children in turn. SIGTERM would not do, because `mariadb-admin`, for one, ignores it.
    """
    deadline = time.monotonic() + KILL_SECONDS  # A process that waits for a disk cannot be killed.
    with contextlib.suppress(ChildProcessError):  # No child is left.
        while time.monotonic() < deadline:
            reaped_pid, _ = os.waitpid(-1, os.WNOHANG)
            if reaped_pid:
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
        message = f"the command did not end within {timeout_seconds:g} s"
        raise CheckError(message, "timeout", timeout_seconds) from None
    finally:
        kill_descendants()
        process.poll()  # This tells `Popen` that its child is gone.
    if exit_code:
        raise CheckError(f"the command ended with exit code {exit_code}", "exit", exit_code)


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
        message = f"the request failed: {str(error).strip()}"
        if isinstance(error, TimeoutError):
            raise CheckError(message, "timeout", timeout_seconds) from None
        kind = "refused" if isinstance(error, ConnectionRefusedError) else "request"
        raise CheckError(message, kind, connection.port) from None
    finally:
        signal.setitimer(signal.ITIMER_REAL, 0)
        connection.close()
    if response.status >= http.HTTPStatus.BAD_REQUEST:
        raise CheckError(f"the response has status {response.status}", "status", response.status)


def is_loopback_address(hex_address: str) -> bool:
    """Return whether an address in /proc/net/tcp or /proc/net/tcp6 is a loopback address."""
    # The kernel prints each 32-bit word of the address in the host's byte order.
    words = [int(hex_address[start : start + 8], 16) for start in range(0, len(hex_address), 8)]
    address = ipaddress.ip_address(b"".join(word.to_bytes(4, sys.byteorder) for word in words))
    if isinstance(address, ipaddress.IPv6Address) and address.ipv4_mapped:
        return address.ipv4_mapped.is_loopback
    return address.is_loopback


def require_listener(port: int) -> None:
    """Raise `CheckError` unless a process listens on a TCP port, where clients can reach it.

    This reads /proc/net instead of connecting, because many servers log or ban a client that
    connects and sends nothing.
    """
    problem = f"nothing listens on port {port}"
    kind = "closed"
    # Each line of these tables is a socket, with its local address as hexadecimal ADDRESS:PORT.
    for table in ("tcp", "tcp6"):
        with contextlib.suppress(FileNotFoundError), Path("/proc/net", table).open("rb") as file:
            for line in file:
                _, local_address, _, state, *_ = line.decode().split()
                if state != TCP_LISTEN_STATE or not local_address.endswith(f":{port:04X}"):
                    continue
                if not is_loopback_address(local_address.partition(":")[0]):
                    return
                problem = (
                    f"port {port} is open only on the loopback address, which clients cannot reach;"
                    " make the server listen on 0.0.0.0"
                )
                kind = "loopback"
    raise CheckError(problem, kind, port)


def save_record(path: Path, text: str) -> None:
    """Replace the record of the last failure. An error here must not fail the check."""
    staged = path.with_suffix(".tmp")
    with contextlib.suppress(OSError):
        staged.write_text(text, encoding="ascii")
        staged.replace(path)


def find_failure(check: str, timeout_seconds: float, record: Path) -> str | None:
    """Test once whether the service answers, and return why it does not, or None if it does.

    `check` is "listen:PORT", a URL or a shell command.
    """
    try:
        if check.startswith(LISTEN_PREFIX):
            require_listener(int(check.removeprefix(LISTEN_PREFIX)))
        elif check.lower().startswith(URL_PREFIXES):
            request_url(check, timeout_seconds)
        else:
            run_check_command(check, timeout_seconds)
    except CheckError as error:
        save_record(record, error.record)
        return str(error)
    save_record(record, "")
    return None


def compute_check_timeout(remaining_intervals: int) -> float:
    """Return the timeout for one check: the time until a failover, less that for two more checks.

    A busy service answers late, so a check gets as much time as can be spared.
    """
    return max(1, remaining_intervals - LAST_CHECKS) * CHECK_INTERVAL_SECONDS


def wait_for_success(check: str, max_silent_intervals: int, record: Path) -> None:
    """Repeat the service check until it succeeds, and log each new reason for a failure."""
    # One check may take as long here as it may while the running service is watched.
    timeout_seconds = compute_check_timeout(max_silent_intervals)
    last_failure = None
    save_record(record, "")  # The record may be from an earlier start.
    while failure := find_failure(check, timeout_seconds, record):
        if failure != last_failure:
            print(f"The service is not ready yet: {failure}.", flush=True)
        last_failure = failure
        time.sleep(WAIT_INTERVAL_SECONDS)


def watch_service(check: str, max_silent_intervals: int, record: Path) -> None:
    """Check the service every few seconds, and return once it has not answered for too long.

    Time is counted in check intervals. The service may go `max_silent_intervals` of them without a
    successful check. A slow check that fails counts for as many intervals as it has taken.
    """
    remaining_intervals = max_silent_intervals
    started_at = time.monotonic()
    while remaining_intervals > 0:
        time.sleep(max(0, started_at + CHECK_INTERVAL_SECONDS - time.monotonic()))
        started_at = time.monotonic()
        timeout_seconds = compute_check_timeout(remaining_intervals)
        if failure := find_failure(check, timeout_seconds, record):
            print(f"The service check has failed: {failure}.", flush=True)
            elapsed_seconds = min(time.monotonic() - started_at, timeout_seconds)
            remaining_intervals -= max(1, round(elapsed_seconds / CHECK_INTERVAL_SECONDS))
        else:
            remaining_intervals = max_silent_intervals


def read_check_arguments(path: str, silence_seconds: str) -> tuple[str, int]:
    """Return the check, and for how many intervals it may go without a success."""
    check = Path(path).read_text(encoding="utf-8").strip()
    return check, math.ceil(float(silence_seconds) / CHECK_INTERVAL_SECONDS)


def main() -> None:
    """Wait until the service answers, or watch it and exit with an error when it no longer does."""
    # Adopt the orphans of check commands, so that they can be killed.
    ctypes.CDLL(None).prctl(PR_SET_CHILD_SUBREAPER, ctypes.c_ulong(1))
    match sys.argv[1:]:
        case ["wait", path, seconds, record]:
            wait_for_success(*read_check_arguments(path, seconds), Path(record))
        case ["watch", path, seconds, record]:
            watch_service(*read_check_arguments(path, seconds), Path(record))
            sys.exit(f"The service has failed its check for {seconds} s (`silence_seconds`).")
        case _:
            print(__doc__, file=sys.stderr)
            sys.exit(2)


if __name__ == "__main__":
    main()
