"""Parses and validates the ports that the load balancer forwards, and the cluster's own port.

The limits are Azure's. See the REST reference for load balancing rules, and
https://learn.microsoft.com/azure/load-balancer/load-balancer-custom-probe-overview.
"""

import re
from collections.abc import Iterable
from dataclasses import dataclass
from itertools import groupby
from typing import Annotated

from deploy import CommandError
from deploy.cluster.settings import INTERNET, Settings

HTTP_PORT = 80
SSH_PORT = 22

MAX_PORT_NUMBER = 65_534
"""The highest frontend port of a load balancer. Only a backend port can be 65535."""

MAX_FORWARDED_PORTS = 299
"""The limit on load balancer rules per network interface (MicrosoftDocs/azure-docs issue 47423)."""

FORBIDDEN_PROBE_PORTS = frozenset({19, 21, 25, 70, 110, 119, 143, 220, 993})
"""Azure sends no HTTP probe to these ports."""

ALL_PORTS = "all"
PORT_PATTERN = re.compile(r"(?:(tcp|udp)/)?([1-9][0-9]{0,4})(?:-([1-9][0-9]{0,4}))?", re.ASCII)


@dataclass(frozen=True)
class Port:
    """A "Tcp" or "Udp" port. The protocol "All" with number 0 stands for every port of both."""

    protocol: Annotated[str, "protocol"]
    number: Annotated[int, "number"]

    def __str__(self) -> str:
        """Format the port as it is written in the `ports` setting."""
        if self.protocol == "All":
            return ALL_PORTS
        return f"udp/{self.number}" if self.protocol == "Udp" else f"{self.number}"


def parse_port_range(text: str) -> list[Port]:
    """Return the ports in "443", "udp/5060", "30000-30100" or "all", or raise `CommandError`."""
    if text == ALL_PORTS:
        return [Port("All", 0)]
    match = PORT_PATTERN.fullmatch(text)
    if not match or max(int(match[2]), int(match[3] or 0)) > MAX_PORT_NUMBER:
        raise CommandError(
            f"Invalid port {text!r} in the ports setting. Use a number from 1 to"
            f" {MAX_PORT_NUMBER}, a range like 30000-30100, a UDP port like udp/5060, or"
            f" {ALL_PORTS}."
        )
    first = int(match[2])
    last = int(match[3] or first)
    if last < first:
        raise CommandError(
            f"The port range {text!r} in the ports setting is reversed. Write the lower port first."
        )
    protocol = (match[1] or "tcp").title()
    return [Port(protocol, number) for number in range(first, last + 1)]


def format_number_ranges(numbers: Iterable[int]) -> list[str]:
    """Return the numbers as text in their order, with consecutive ones joined as in "5-9"."""
    ranges: list[list[int]] = []
    for number in numbers:
        if ranges and ranges[-1][-1] == number - 1:
            ranges[-1].append(number)
        else:
            ranges.append([number])
    return [f"{run[0]}-{run[-1]}" if len(run) > 1 else str(run[0]) for run in ranges]


def format_ports(ports: Iterable[Port]) -> str:
    """Return the ports as a comma-separated list, with consecutive ones joined into ranges."""
    texts = []
    for protocol, group in groupby(ports, key=lambda port: port.protocol):
        if protocol == "All":
            return ALL_PORTS
        prefix = "udp/" if protocol == "Udp" else ""
        texts += [prefix + text for text in format_number_ranges(port.number for port in group)]
    return ", ".join(texts)


def parse_ports(settings: Settings) -> tuple[Port, ...]:
    """Return the ports in `ports`, or raise `CommandError` if no load balancer can forward them."""
    ports = tuple(port for text in settings.ports for port in parse_port_range(text))
    port_list = ", ".join(settings.ports)
    if len(set(ports)) < len(ports):
        raise CommandError(f"The ports setting lists a port more than once (got {port_list}).")
    if Port("All", 0) in ports and len(ports) > 1:
        raise CommandError(
            f"The ports setting cannot combine `{ALL_PORTS}` with other ports (got {port_list})."
        )
    if len(ports) > MAX_FORWARDED_PORTS:
        raise CommandError(
            f"The ports setting lists {len(ports)} ports, but an Azure load balancer can forward"
            f" at most {MAX_FORWARDED_PORTS}. Use fewer ports, or set ports = {ALL_PORTS} with"
            " frontend = internal."
        )
    return ports


def parse_forwarded_ports(settings: Settings) -> tuple[Port, ...]:
    """Return the ports that the load balancer forwards, or raise `CommandError` on a conflict.

    Only an internal load balancer can forward all ports, and it can then have no other rule:
    https://learn.microsoft.com/azure/load-balancer/load-balancer-ha-ports-overview.
    """
    ports = parse_ports(settings)
    if Port("All", 0) in ports and settings.frontend != "internal":
        raise CommandError(
            f"ports = {ALL_PORTS} requires an internal load balancer. Set frontend = internal, or"
            " list the ports to forward."
        )
    if settings.frontend == "internal" and INTERNET in settings.http_from:
        raise CommandError(
            f"http_from = {INTERNET} cannot be used with an internal load balancer, which is"
            " unreachable from the Internet. List address ranges instead, or remove http_from to"
            " allow only the virtual network."
        )
    validate_cluster_port(settings.cluster_port, ports)
    return ports


def validate_cluster_port(number: int, forwarded: tuple[Port, ...]) -> None:
    """Raise `CommandError` if the cluster's own web server cannot use this port number.

    Only port 80 may be shared with the service. These limits apply to new clusters; the agent
    itself accepts more ports.
    """
    if not 1 <= number <= MAX_PORT_NUMBER or number in {SSH_PORT, *FORBIDDEN_PROBE_PORTS}:
        forbidden = ", ".join(map(str, sorted({SSH_PORT, *FORBIDDEN_PROBE_PORTS})))
        raise CommandError(
            f"cluster_port = {number} is not allowed. Use a port from 1 to {MAX_PORT_NUMBER} other"
            f" than {forbidden}."
        )
    if number != HTTP_PORT and Port("Tcp", number) in forwarded:
        raise CommandError(
            f"cluster_port = {number} is also listed in the ports setting for your service."
            " Choose a different cluster_port, because the nodes need their own port to"
            " communicate."
        )


def is_port_forwarded(forwarded: tuple[Port, ...], number: int) -> bool:
    """Return whether the load balancer forwards the TCP port with this number."""
    return Port("Tcp", number) in forwarded or Port("All", 0) in forwarded


def build_balancer_url(address: str, forwarded: tuple[Port, ...], cluster_port: int) -> str:
    """Build the URL at which the `status` command checks the load balancer.

    The scheme is `http` if the cluster's own web server is behind it, `tcp` if only the service
    is, and `udp` if there is nothing to connect to.
    """
    if is_port_forwarded(forwarded, cluster_port):
        port_suffix = "" if cluster_port == HTTP_PORT else f":{cluster_port}"
        return f"http://{address}{port_suffix}"
    first_port = min(forwarded, key=lambda port: port.protocol)  # "Tcp" sorts before "Udp".
    return f"{first_port.protocol.lower()}://{address}:{first_port.number}"
