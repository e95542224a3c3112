"""Run the lab's stand-ins for Azure: the metadata service, the web site and the load balancer.

Each one is a real server in the fabric (the router's network namespace). It listens at the address
that nodes or clients expect.
"""

import sys
import time
from http import HTTPStatus
from pathlib import Path
from urllib.parse import urlsplit

from deploy import CommandError
from deploy.cluster.plan import Plan
from deploy.lab import (
    COLLECTOR_IP,
    LAB_STATE_DIR,
    LOAD_BALANCER_IP,
    PROBE_SOURCE_IP,
    PROXY_ADDRESS,
    WEB_SITE_IP,
    collector,
    container,
    process,
)
from deploy.lab.container import Container
from deploy.lab.lab_mounts import mount_overlay
from deploy.lab.network import FABRIC_NAMESPACE, describe_foreign_route
from deploy.state_dir import SITE_DIR_NAME
from deploy.status.reading.fetch import fetch_url
from deploy.util.files import write_atomically

LAB_SITE_DIR = LAB_STATE_DIR / SITE_DIR_NAME
"""The web site's document root, which `deploy.release.site_releases` fills."""

HAPROXY_STATS_PORT = 8404
HAPROXY_STATS_URL = f"http://{LOAD_BALANCER_IP}:{HAPROXY_STATS_PORT}/stats;csv"
"""The statistics stay reachable from the host even when the load balancer is internal."""

COLLECTOR_LOG = LAB_STATE_DIR / "writes.log"
"""The file in which the collector records the demo service's writes."""

READY_TIMEOUT_SECONDS = 15.0

APACHE_CONFIG = f"""\
ServerRoot /etc/apache2
ServerName {WEB_SITE_IP}
Listen {WEB_SITE_IP}:80
Listen {PROXY_ADDRESS}
PidFile /run/site.pid
ErrorLog /dev/stderr
User www-data
Group www-data
LoadModule mpm_event_module /usr/lib/apache2/modules/mod_mpm_event.so
LoadModule authz_core_module /usr/lib/apache2/modules/mod_authz_core.so
LoadModule mime_module /usr/lib/apache2/modules/mod_mime.so
LoadModule proxy_module /usr/lib/apache2/modules/mod_proxy.so
LoadModule proxy_http_module /usr/lib/apache2/modules/mod_proxy_http.so
TypesConfig /etc/mime.types
DocumentRoot /srv/site
<Directory /srv/site>
    Require all granted
</Directory>
<VirtualHost {PROXY_ADDRESS}>
    ProxyRequests On
</VirtualHost>
"""


def build_endpoints(plan: Plan, *, demo: bool = False) -> dict[str, str]:
    """Return the URLs of the lab's services, in the format that `azure up` uses for a cluster."""
    endpoints = dict(plan.build_endpoints(get_load_balancer_ip(plan), f"http://{WEB_SITE_IP}"))
    if demo:
        endpoints["collector"] = f"http://{COLLECTOR_IP}:{collector.COLLECTOR_PORT}"
    endpoints["load_balancer_stats"] = HAPROXY_STATS_URL
    return endpoints


def get_load_balancer_ip(plan: Plan) -> str:
    """Return the load balancer's frontend address, which is private for an internal frontend."""
    return plan.balancer_ip if plan.settings.frontend == "internal" else LOAD_BALANCER_IP


def start_services(checkout: Path, plan: Plan, rootfs_dir: Path, *site_options: str) -> None:
    """Start the metadata service, the web site and the load balancer, unless they are running.

    `site_options` are additional systemd-nspawn options for the web site's container.
    """
    nodes_file = str(LAB_STATE_DIR / "nodes_info.json")
    start_lab_module(
        checkout, "metadata", nodes_file, plan.settings.frontend, *map(str, plan.ports)
    )
    mounts = [f"--bind-ro={LAB_SITE_DIR}:/srv/site", *site_options]
    _start_server_container(
        "web-site", rootfs_dir, APACHE_CONFIG, "apache2 -DFOREGROUND -f", *mounts
    )
    _start_server_container(
        "load-balancer", rootfs_dir, render_haproxy_config(plan), "haproxy -db -f"
    )


def wait_for_services(demo: bool) -> None:
    """Wait for the web site and the load balancer, and check that the other services are running.

    Raises `CommandError` for a service that has failed. The message quotes the end of its log,
    because the log may be deleted together with the lab.
    """
    deadline = time.monotonic() + READY_TIMEOUT_SECONDS
    _wait_for_http("web-site", f"http://{WEB_SITE_IP}/bootstrap/nodes_info.json", deadline)
    _wait_for_http("load-balancer", HAPROXY_STATS_URL, deadline)
    modules = ("metadata", "collector") if demo else ("metadata",)
    for name in modules:
        if not process.is_running(name):
            log_tail = process.read_log_tail(LAB_STATE_DIR / f"{name}.log")
            raise CommandError(
                f"The lab's {name} service exited unexpectedly. The last lines of its log"
                f" are:\n{log_tail}"
            )


def _wait_for_http(container_name: str, url: str, deadline: float) -> None:
    """Poll `url` until it returns status 200, or raise `CommandError` at the monotonic deadline."""
    while (response := fetch_url(url)).status_code != HTTPStatus.OK:
        if time.monotonic() > deadline:
            if message := describe_foreign_route(str(urlsplit(url).hostname)):
                raise CommandError(message)
            log = Container(container_name, FABRIC_NAMESPACE).directory / "console.log"
            log_tail = process.read_log_tail(log)
            raise CommandError(
                f"The lab's {container_name} container did not become ready at {url}"
                f" ({response.description}). The last lines of its log are:\n{log_tail}"
            )
        time.sleep(process.POLL_INTERVAL_SECONDS)


def compute_probe_interval(plan: Plan) -> float:
    """Return the seconds between health probes: as on Azure, or fewer if the period is short."""
    return min(plan.probe.interval_seconds, plan.settings.period_seconds / 4)


def render_haproxy_config(plan: Plan) -> str:
    """Return an HAProxy configuration that imitates Azure Load Balancer.

    It forwards TCP streams, and only to nodes whose health probe returns 200. HAProxy cannot
    forward UDP. A server line without a port uses the port that the client connected to.

    Azure forwards the connection attempt itself, so clients notice at once when no node accepts it.
    HAProxy has already accepted the connection by then. It therefore hangs up quickly and without a
    retry, within `DISCONNECT_WAIT_SECONDS` of `deploy.status.reading.fetch`.
    """
    probe = plan.probe
    interval_option = f"inter {compute_probe_interval(plan) * 1000:.0f}ms"
    check = (
        f"check port {probe.port} {interval_option} rise {probe.threshold} fall {probe.threshold}"
    )
    headers = (
        f"hdr Host {LOAD_BALANCER_IP} hdr User-Agent 'Load Balancer Agent' hdr Connection close"
    )
    servers = "\n".join(
        f"    server {node.name} {node.private_ip} source {PROBE_SOURCE_IP} {check}"
        for node in plan.nodes
    )
    return f"""\
defaults
    mode tcp
    timeout connect 500ms
    retries 0
    timeout client {plan.settings.idle_minutes}m
    timeout server {plan.settings.idle_minutes}m

{render_haproxy_frontend(plan)}
backend nodes
    option httpchk
    http-check send meth GET uri {probe.path} ver HTTP/1.1 {headers}
    http-check expect status 200
{servers}

frontend stats
    mode http
    timeout http-request 5s
    bind {LOAD_BALANCER_IP}:{HAPROXY_STATS_PORT}
    stats enable
    stats uri /stats
"""


def render_haproxy_frontend(plan: Plan) -> str:
    """Return HAProxy's frontend section, or an empty string if the cluster has no TCP port."""
    address = get_load_balancer_ip(plan)
    ports = [port.number for port in plan.ports if port.protocol == "Tcp"]
    if not ports:
        return ""
    binds = "".join(f"    bind {address}:{port}\n" for port in ports)
    return f"frontend public\n{binds}    default_backend nodes\n"


def start_lab_module(checkout: Path, module: str, *arguments: str) -> None:
    """Run a module of `deploy.lab` as a daemon in the lab's network, unless it is running.

    Python has to find the module in its working directory, so PYTHONSAFEPATH is unset.
    """
    if process.is_running(module):
        return
    python = ["env", "--unset=PYTHONSAFEPATH", sys.executable, "-B", "-m", f"deploy.lab.{module}"]
    command = ["ip", "netns", "exec", FABRIC_NAMESPACE, *python, *arguments]
    process.start_in_cgroup(module, command, log=LAB_STATE_DIR / f"{module}.log", cwd=checkout)


def _start_server_container(
    name: str, rootfs_dir: Path, config: str, command: str, *options: str
) -> None:
    """Run `command` in a container, with the path of `config` appended, unless it is running."""
    server = Container(name, FABRIC_NAMESPACE)
    if server.is_running:
        return
    mount_overlay(rootfs_dir, server.directory)
    write_atomically(server.root / "etc/lab.conf", config.encode())
    container.start_container(server, *options, "--as-pid2", *command.split(), "/etc/lab.conf")
