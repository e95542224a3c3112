"""The ports that a load balancer forwards, and the one of the cluster's own web server.

Their limits are Azure's: see the REST reference of load balancing rules, and
https://learn.microsoft.com/azure/load-balancer/load-balancer-custom-probe-overview.
"""

import re
from dataclasses import dataclass
from typing import Annotated

from deploy import Refusal
from deploy.cluster.settings import INTERNET, Settings

HTTP_PORT, SSH_PORT = 80, 22

MOST_PORT = 65_534
"""The highest one of a front end. A back end could have one more."""

MOST_PORTS = 299
"""The most rules of an interface at its load balancer (MicrosoftDocs/azure-docs issue 47423)."""

NEVER_PROBED = frozenset({19, 21, 25, 70, 110, 119, 143, 220, 993})
"""Azure sends no HTTP probe to these ports."""

ALL = "all"
PORT = re.compile(r"(?:(tcp|udp)/)?([1-9][0-9]{0,4})", re.ASCII)


@dataclass(frozen=True)
class Port:
    """A port of "Tcp" or "Udp". Number 0 of "All" means every port of both."""

    protocol: Annotated[str, "protocol"]
    number: Annotated[int, "number"]

    def __str__(self) -> str:
        """The port as `ports` names it."""
        if self.protocol == "All":
            return ALL
        return f"udp/{self.number}" if self.protocol == "Udp" else f"{self.number}"


def port_of(text: str) -> Port:
    """The port of this text. Raises `Refusal`."""
    if text == ALL:
        return Port("All", 0)
    match = PORT.fullmatch(text)
    if not match or int(match[2]) > MOST_PORT:
        raise Refusal(
            f"ports: {text!r} is no port: use a number from 1 to {MOST_PORT} like 443, udp/5060"
            f" for UDP, or {ALL} alone."
        )
    return Port((match[1] or "tcp").title(), int(match[2]))


def ports_of(settings: Settings) -> tuple[Port, ...]:
    """The ports to forward. Raises `Refusal` if settings about them do not fit together.

    Only an internal load balancer can forward all ports, and then it has no other rule:
    https://learn.microsoft.com/azure/load-balancer/load-balancer-ha-ports-overview.
    """
    ports = tuple(map(port_of, settings.ports))
    line = f"ports = {', '.join(settings.ports)}"
    if len(set(ports)) < len(ports):
        raise Refusal(f"{line}: use each port of a protocol once.")
    if Port("All", 0) in ports and len(ports) > 1:
        raise Refusal(f"{line}: use {ALL} alone, or the ports without it.")
    if len(ports) > MOST_PORTS:
        raise Refusal(
            f"ports: {len(ports)} of them, and Azure forwards {MOST_PORTS} at most: use fewer, or"
            f" {ALL} with frontend = internal."
        )
    if Port("All", 0) in ports and settings.frontend != "internal":
        raise Refusal(f"{line}: name the ports, or use {ALL} with frontend = internal.")
    if settings.frontend == "internal" and INTERNET in settings.http_from:
        raise Refusal(
            f"http_from = {INTERNET}: nobody out there reaches an internal load balancer: leave it"
            " out, its network is let through anyway, or name ranges."
        )
    check_cluster_port(settings.cluster_port, ports)
    return ports


def check_cluster_port(number: int, forwarded: tuple[Port, ...]) -> None:
    """Raise `Refusal` for a port of the cluster's web server that others use.

    The agent takes more of them: this limit is for new clusters. Port 80 may serve both the
    cluster and the application.
    """
    if not 1 <= number <= MOST_PORT or number in {SSH_PORT, *NEVER_PROBED}:
        never = ", ".join(map(str, sorted({SSH_PORT, *NEVER_PROBED})))
        raise Refusal(
            f"cluster_port = {number}: use a number from 1 to {MOST_PORT}, but none of {never}."
        )
    if number != HTTP_PORT and Port("Tcp", number) in forwarded:
        raise Refusal(
            f"cluster_port = {number}: it is among ports, for the application: use another one,"
            " which the nodes have to themselves."
        )


def reaches(forwarded: tuple[Port, ...], number: int) -> bool:
    """Whether the load balancer forwards this TCP port."""
    return Port("Tcp", number) in forwarded or Port("All", 0) in forwarded


def url_of(address: str, forwarded: tuple[Port, ...], cluster_port: int) -> str:
    """Where `status` can ask a load balancer.

    http: the cluster's web server answers. tcp: the application does, in its own protocol.
    udp: there is nothing to ask.
    """
    if reaches(forwarded, cluster_port):
        return f"http://{address}" + (f":{cluster_port}" if cluster_port != HTTP_PORT else "")
    first = min(forwarded, key=lambda port: port.protocol)  # Tcp before Udp
    return f"{first.protocol.lower()}://{address}:{first.number}"
