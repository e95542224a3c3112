"""The ports that a load balancer forwards, and the one of the cluster's own web server.

Their limits are Azure's: see the REST reference of load balancing rules, and
https://learn.microsoft.com/azure/load-balancer/load-balancer-custom-probe-overview.
"""

import re
from dataclasses import dataclass
from typing import Annotated

from deploy import CommandError
from deploy.cluster.settings import INTERNET, Settings

HTTP_PORT, SSH_PORT = 80, 22

MAX_PORT_NUMBER = 65_534
"""The highest one of a front end. A back end could have one more."""

MAX_FORWARDED_PORTS = 299
"""The most rules of an interface at its load balancer (MicrosoftDocs/azure-docs issue 47423)."""

FORBIDDEN_PROBE_PORTS = frozenset({19, 21, 25, 70, 110, 119, 143, 220, 993})
"""Azure sends no HTTP probe to these ports."""

ALL_PORTS = "all"
PORT_PATTERN = re.compile(r"(?:(tcp|udp)/)?([1-9][0-9]{0,4})", re.ASCII)


@dataclass(frozen=True)
class Port:
    """A port of "Tcp" or "Udp". Number 0 of "All" means every port of both."""

    protocol: Annotated[str, "protocol"]
    number: Annotated[int, "number"]

    def __str__(self) -> str:
        """The port as `ports` names it."""
        if self.protocol == "All":
            return ALL_PORTS
        return f"udp/{self.number}" if self.protocol == "Udp" else f"{self.number}"


def parse_port(text: str) -> Port:
    """The port of this text. Raises `Refusal`."""
    if text == ALL_PORTS:
        return Port("All", 0)
    match = PORT_PATTERN.fullmatch(text)
    if not match or int(match[2]) > MAX_PORT_NUMBER:
        raise CommandError(
            f"ports: {text!r} is no port: use a number from 1 to {MAX_PORT_NUMBER} like 443, udp/5060"
            f" for UDP, or {ALL_PORTS} alone."
        )
    return Port((match[1] or "tcp").title(), int(match[2]))


def parse_forwarded_ports(settings: Settings) -> tuple[Port, ...]:
    """The ports to forward. Raises `Refusal` if settings about them do not fit together.

    Only an internal load balancer can forward all ports, and then it has no other rule:
    https://learn.microsoft.com/azure/load-balancer/load-balancer-ha-ports-overview.
    """
    ports = tuple(map(parse_port, settings.ports))
    line = f"ports = {', '.join(settings.ports)}"
    if len(set(ports)) < len(ports):
        raise CommandError(f"{line}: use each port of a protocol once.")
    if Port("All", 0) in ports and len(ports) > 1:
        raise CommandError(f"{line}: use {ALL_PORTS} alone, or the ports without it.")
    if len(ports) > MAX_FORWARDED_PORTS:
        raise CommandError(
            f"ports: {len(ports)} of them, and Azure forwards {MAX_FORWARDED_PORTS} at most: use fewer, or"
            f" {ALL_PORTS} with frontend = internal."
        )
    if Port("All", 0) in ports and settings.frontend != "internal":
        raise CommandError(f"{line}: name the ports, or use {ALL_PORTS} with frontend = internal.")
    if settings.frontend == "internal" and INTERNET in settings.http_from:
        raise CommandError(
            f"http_from = {INTERNET}: nobody out there reaches an internal load balancer: leave it"
            " out, its network is let through anyway, or name ranges."
        )
    validate_cluster_port(settings.cluster_port, ports)
    return ports


def validate_cluster_port(number: int, forwarded: tuple[Port, ...]) -> None:
    """Raise `Refusal` for a port of the cluster's web server that others use.

    The agent takes more of them: this limit is for new clusters. Port 80 may serve both the
    cluster and the application.
    """
    if not 1 <= number <= MAX_PORT_NUMBER or number in {SSH_PORT, *FORBIDDEN_PROBE_PORTS}:
        never = ", ".join(map(str, sorted({SSH_PORT, *FORBIDDEN_PROBE_PORTS})))
        raise CommandError(
            f"cluster_port = {number}: use a number from 1 to {MAX_PORT_NUMBER}, but none of {never}."
        )
    if number != HTTP_PORT and Port("Tcp", number) in forwarded:
        raise CommandError(
            f"cluster_port = {number}: it is among ports, for the application: use another one,"
            " which the nodes have to themselves."
        )


def is_port_forwarded(forwarded: tuple[Port, ...], number: int) -> bool:
    """Whether the load balancer forwards this TCP port."""
    return Port("Tcp", number) in forwarded or Port("All", 0) in forwarded


def build_balancer_url(address: str, forwarded: tuple[Port, ...], cluster_port: int) -> str:
    """Where `status` can ask a load balancer.

    http: the cluster's web server answers. tcp: the application does, in its own protocol.
    udp: there is nothing to ask.
    """
    if is_port_forwarded(forwarded, cluster_port):
        return f"http://{address}" + (f":{cluster_port}" if cluster_port != HTTP_PORT else "")
    first = min(forwarded, key=lambda port: port.protocol)  # Tcp before Udp
    return f"{first.protocol.lower()}://{address}:{first.number}"
