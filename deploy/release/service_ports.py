"""Decides what the `ports` setting means for a `[service]`: who gets port 80, and what to check.

Every node has Apache on port 80. The nodes exchange their heartbeats through it, unless the setting
`cluster_port` gives them an Apache of their own on another port. That leaves three cases:

- The service's pages are served by that Apache, which keeps running on every node.
- The service has its own server on port 80. This needs `cluster_port`, and Apache is disabled.
- The service has nothing to do with port 80.
"""

from pathlib import PurePosixPath

from agent.directories.path_rules import DOCUMENT_ROOT
from agent.version.install.apache import APACHE_CONFIG_DIR, APACHE_UNIT
from agent.version.install.description import LISTEN_PREFIX
from deploy.cluster.ports import HTTP_PORT, Port, parse_port_range
from deploy.cluster.service import Service, find_url_port
from deploy.cluster.settings import Settings

WEB_PORTS = {Port("Tcp", HTTP_PORT), Port("Tcp", 443), Port("Udp", 443)}
APACHE_TOOL_PACKAGES = ("apache2-bin", "apache2-dev", "apache2-doc", "apache2-utils")
OTHER_WEB_SERVERS = ("caddy", "lighttpd", "nginx", "openresty")


def list_port_ranges(settings: Settings) -> list[list[Port]]:
    """Return the ports of each entry that the operator has written in `ports`, if any."""
    if "ports" not in settings.explicit_names:
        return []
    return [parse_port_range(text) for text in settings.ports]


def choose_service_check(service: Service, settings: Settings) -> str:
    """Return how the active node tests that the service answers, or "" if it cannot test that.

    If the operator has not configured a check, something must listen on the first TCP port in the
    setting `ports`. Port ranges and the port of the nodes' own heartbeats are not considered.
    """
    if service.check:
        return service.check
    if not service.units:
        return ""
    single_ports = [ports[0] for ports in list_port_ranges(settings) if len(ports) == 1]
    for port in single_ports:
        if port.protocol == "Tcp" and port.number != settings.cluster_port:
            return f"{LISTEN_PREFIX}{port.number}"
    return ""


def has_other_web_server(service: Service) -> bool:
    """Return whether `units` lists a well-known web server other than Apache."""
    return any(unit.removesuffix(".service") in OTHER_WEB_SERVERS for unit in service.units)


def uses_apache(service: Service) -> bool:
    """Guess whether the service's web pages are served by Apache, which every node already has.

    That is so if the service lists Apache's unit, installs Apache or one of its modules, configures
    Apache, or puts pages into /var/www/html without running another web server.
    """
    if APACHE_UNIT in service.units:
        return True
    if any("apache2" in name and name not in APACHE_TOOL_PACKAGES for name in service.packages):
        return True
    destinations = [PurePosixPath(path) for path in service.files]
    if any(path.is_relative_to(APACHE_CONFIG_DIR) for path in destinations):
        return True
    # All of Debian's web servers have this document root.
    has_pages = any(path.is_relative_to(DOCUMENT_ROOT) for path in destinations)
    return has_pages and not has_other_web_server(service)


def needs_port_80(service: Service, settings: Settings) -> bool:
    """Guess whether the service has its own server on port 80, so that Apache must give way.

    Every node runs Apache on port 80. It also serves the cluster's heartbeats and status page
    there, unless the setting `cluster_port` moves those to another port.
    """
    if uses_apache(service):
        return False
    if find_url_port(service.check) == HTTP_PORT:
        return True
    # The usual reason to move the cluster to another port is that the service wants port 80.
    has_freed_port_80 = settings.cluster_port != HTTP_PORT
    if "ports" not in settings.explicit_names:
        # The load balancer forwards port 80 by default, which says nothing about the service.
        return has_freed_port_80 and has_other_web_server(service)
    forwarded_ports = {port for ports in list_port_ranges(settings) for port in ports}
    if Port("Tcp", HTTP_PORT) not in forwarded_ports:
        return False
    if has_freed_port_80:
        return True
    # Beside a port such as a database's, 80 is probably listed for the cluster's status page.
    return forwarded_ports.issubset(WEB_PORTS)
