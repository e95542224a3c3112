"""Warns if clients cannot reach a port of the service, or a passive node could not open it.

The active node tells its peers on which ports its service listens. Apache, sshd and a proxy that
runs on all nodes are not part of the service, so their ports never count.
"""

import logging
from collections.abc import Collection, Iterable, Iterator, Mapping
from typing import Annotated, Any, NamedTuple

from agent.features.periodic_check import PeriodicCheck
from agent.protocol.context import ClusterContext
from agent.protocol.local_status import VersionStatus
from agent.protocol.marker import Marker
from agent.protocol.state import RolePhase
from agent.rules.effects import CycleResult
from agent.runtime.takeover import add_takeover_blocker
from agent.service.listeners import Listener, iter_socket_inodes, query_listeners
from agent.util.node_warning import PUBLISH_COMMAND, NodeWarning
from agent.util.state_file import StateFile

MAX_SERVICE_PORTS = 32


class ListenerScan(NamedTuple):
    """The node's listening sockets, and the inodes by which a change of them shows."""

    inodes: Annotated[tuple[str, ...], "inodes"] = ()
    listeners: Annotated[tuple[Listener, ...], "listeners"] = ()


def select_service_ports(listeners: Iterable[Listener]) -> tuple[str, ...]:
    """Return the ports on which only the service listens.

    A port that it shares with another program, each on its own address, is no conflict elsewhere.
    """
    own = {listener.port for listener in listeners if listener.is_of_service}
    foreign = {listener.port for listener in listeners if not listener.is_of_service}
    return tuple(sorted(own - foreign))[:MAX_SERVICE_PORTS]


def find_port_conflicts(
    listeners: Iterable[Listener], service_ports: tuple[str, ...]
) -> Iterator[NodeWarning]:
    """Yield a warning for each of the service's ports on which another program listens."""
    foreign = [listener for listener in listeners if not listener.is_of_service]
    for port in sorted({listener.port for listener in foreign}.intersection(service_ports)):
        number, _, protocol = port.partition("/")
        # The service may bind another address than the program, and UDP sockets can share a port.
        takes_all = any(listener.is_wildcard for listener in foreign if listener.port == port)
        yield NodeWarning(
            "port_in_use",
            f"another program listens on port {port}, which the service uses on the active node",
            "stop that program. To find it, run"
            f" `ss --listening --processes --{protocol} sport = :{number}`",
            blocks_takeover=takes_all and protocol == "tcp",
        )


def find_loopback_ports(
    listeners: Collection[Listener], forwarded_ports: tuple[str, ...]
) -> Iterator[NodeWarning]:
    """Yield a warning for each load-balanced port on which the service listens only on loopback."""
    service_ports = {listener.port for listener in listeners if listener.is_of_service}
    reachable_ports = {listener.port for listener in listeners if not listener.is_loopback}
    for port in sorted(service_ports.intersection(forwarded_ports) - reachable_ports):
        yield NodeWarning(
            "port_loopback_only",
            f"clients cannot reach port {port}, because the service listens there only on the"
            " loopback address",
            "configure the service to listen on 0.0.0.0, or remove the port from `ports`. Then run"
            f" {PUBLISH_COMMAND}",
        )


def get_version_on_node(report: Marker | VersionStatus) -> str | None:
    """Return the version of the service that a node has, whether or not it has served."""
    return report.installed_version or report.proven_version


class ServicePortsFeature(PeriodicCheck):
    """Checks the service's ports, and advertises them while this node is active."""

    def start_run(self) -> None:
        """Load the last scan and the ports of the service."""
        super().start_run()
        self.was_serving = self.node.role == RolePhase.SERVING
        runtime_dir = self.paths.runtime_dir
        self.scan = StateFile(runtime_dir / "listeners.json", ListenerScan())
        # The ports are remembered, so that they are still known after the active node has crashed.
        self.peer_ports: StateFile[tuple[str, ...]] = StateFile(
            runtime_dir / "service_ports.json", (), tuple[str, ...]
        )

    def is_due(self, result: CycleResult) -> bool:
        """Return whether the node has a service, or a warning that may have ended with it."""
        return bool(result.context.service.units or self.saved.value.warnings)

    def scan_listeners(self) -> ListenerScan:
        """Return the listening sockets, and find their owners only if they have changed."""
        inodes = tuple(sorted(iter_socket_inodes(self.paths)))
        if inodes == self.scan.value.inodes:
            return self.scan.value
        try:
            return ListenerScan(inodes, query_listeners(self.paths))
        except OSError as error:
            # systemd is often busy after a boot or a failover, and the next run tries again.
            logging.warning("Could not list the listening sockets: %s", error)
            return ListenerScan()

    def find_warnings(self) -> Iterator[NodeWarning]:
        """Scan the node, and yield the problems with the service's ports."""
        self.scan.save(self.scan_listeners())
        listeners = self.scan.value.listeners
        yield from find_port_conflicts(listeners, self.peer_ports.value)
        yield from find_loopback_ports(listeners, self.node.identity.forwarded_ports)

    def before_cycle(self, context: ClusterContext) -> ClusterContext:
        """Add the service's ports to the context of an active node, or a conflict to another's."""
        if self.node.role == RolePhase.SERVING:
            ports = select_service_ports(self.scan.value.listeners)
            return context._replace(service=context.service._replace(ports=ports))
        return add_takeover_blocker(context, self.find_problems())

    def after_cycle(self, result: CycleResult) -> Mapping[str, Any]:
        """Learn the service's ports from the active node. Another version may have other ports."""
        local_version = get_version_on_node(result.context.application)
        for marker in result.view.markers.values():
            if marker.is_active and marker.is_serving and not marker.node_outage:
                is_same_version = get_version_on_node(marker) == local_version
                ports = marker.service_ports if is_same_version else ()
                self.peer_ports.save(ports[:MAX_SERVICE_PORTS])
        is_serving = self.node.role == RolePhase.SERVING
        if is_serving and not self.was_serving and not self.checker.is_pending:
            # Without a second check in this pass, `status` would miss the new ports for a while.
            self.has_started = False
            self.was_serving = True
        return super().after_cycle(result)

    def applies_to_current_role(self, warning: NodeWarning) -> bool:
        """Return whether a warning of the last check still applies in the node's present role."""
        if self.node.role == RolePhase.PASSIVE:
            return warning.code != "port_loopback_only"
        return warning.code != "port_in_use"

    def list_warnings(self, result: CycleResult) -> Iterator[NodeWarning]:
        """Yield the warnings of the last check."""
        return filter(self.applies_to_current_role, super().list_warnings(result))

    def find_problems(self) -> tuple[NodeWarning, ...]:
        """Return the problems that the running agent has found, because a scan writes files."""
        return tuple(filter(self.applies_to_current_role, self.saved.value.warnings))
