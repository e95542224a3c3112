"""Find the node's listening sockets, and which of them belong to the service."""

import itertools
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Annotated, NamedTuple

from agent.service.outside_sandbox import capture_outside_sandbox
from agent.service.systemd import CGROUP_ROOT
from agent.util.files import read_optional_text
from agent.util.paths import Paths

FIRST_EPHEMERAL_PORT = 32_768  # The kernel assigns the ports from here on, so they never collide.
MAX_SOCKETS = 1000
# To fill a larger buffer, the kernel would search its whole table of connections, which takes 6 ms.
SOCKET_LINE_BYTES = 150
LISTENING_STATE_BY_TABLE = {"tcp": "0A", "tcp6": "0A", "udp": "07", "udp6": "07"}
WILDCARD_ADDRESSES = ("*", "0.0.0.0")
LOOPBACK_PREFIXES = ("127.", "[::1]", "[::ffff:127.")
SS_LINE_PATTERN = re.compile(r"^(tcp|udp) +\S+ +\d+ +\d+ +(\S+):(\d{1,5}) +\S+(.*)", re.MULTILINE)


class Listener(NamedTuple):
    """A socket that waits for connections or datagrams."""

    port: Annotated[str, "port"]  # This includes the protocol, as in "443/tcp".
    is_wildcard: Annotated[bool, "wildcard"]  # It listens on all IPv4 addresses.
    is_of_service: Annotated[bool, "service"]
    is_loopback: Annotated[bool, "loopback"] = False  # Only this node can reach it.


def iter_socket_inodes(paths: Paths) -> Iterator[str]:
    """Yield the inode of each listening socket. This is cheap, but does not tell the owner."""
    for table, listening_state in LISTENING_STATE_BY_TABLE.items():
        try:
            file = Path(paths.root, "proc/net", table).open("rb", SOCKET_LINE_BYTES)  # noqa: SIM115
        except FileNotFoundError:
            continue  # IPv6 is turned off.
        with file:
            for line in itertools.islice(file, 1, MAX_SOCKETS):
                _, local_address, _, state, _, _, _, _, _, inode, *_ = line.decode().split()
                if state != listening_state and table.startswith("tcp"):
                    break  # The kernel lists the listening sockets before all connections.
                port = int(local_address.rpartition(":")[2], 16)
                if state == listening_state and port < FIRST_EPHEMERAL_PORT:
                    yield inode


def read_service_pids(paths: Paths) -> set[str]:
    """Return the IDs of the processes in the cgroups that a demotion would kill."""
    pids: set[str] = set()
    for cgroup in (read_optional_text(paths.cgroup_list) or "").splitlines():
        for file in (CGROUP_ROOT / cgroup.lstrip("/")).glob("**/cgroup.procs"):
            pids.update((read_optional_text(file) or "").split())
    return pids


def parse_listeners(output: str, service_pids: set[str]) -> tuple[Listener, ...]:
    """Return the sockets in the output of `ss`, skipping any line of another form."""
    listeners = set()
    for protocol, address, port, processes in SS_LINE_PATTERN.findall(output)[:MAX_SOCKETS]:
        pids = re.findall(r",pid=(\d+),", processes)
        if int(port) < FIRST_EPHEMERAL_PORT:
            is_of_service = not service_pids.isdisjoint(pids)
            is_wildcard = address in WILDCARD_ADDRESSES
            is_loopback = address.startswith(LOOPBACK_PREFIXES)
            listeners.add(Listener(f"{port}/{protocol}", is_wildcard, is_of_service, is_loopback))
    return tuple(sorted(listeners))


def query_listeners(paths: Paths) -> tuple[Listener, ...]:
    """Return the node's listening sockets. Raises `OSError` if systemd is busy or `ss` fails.

    The agent's sandbox hides which process has a socket, so `ss` runs as a unit of its own.
    """
    output = capture_outside_sandbox(
        "list-sockets.service",
        "list the listening sockets",
        paths.runtime_dir / "listeners.said",
        "ss",
        "--no-header",
        "--listening",
        "--numeric",
        "--tcp",
        "--udp",
        "--processes",
    )
    return parse_listeners(output, read_service_pids(paths))
