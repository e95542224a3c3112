"""What the cloud does for the nodes: metadata, the web site, the load balancer. Real programs.

Each runs in the fabric's network, at the address it would have for a node or for a user.
"""

import sys
import time
from pathlib import Path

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
from deploy.lab.mounts import mount_overlay
from deploy.lab.network import FABRIC_NAMESPACE
from deploy.release import publish
from deploy.status.fetch import fetch_url
from deploy.util.files import write_atomically

LAB_SITE_DIR = LAB_STATE_DIR / publish.SITE_DIR_NAME
"""What the web site serves: `deploy.release.publish` fills it."""

HAPROXY_STATS_PORT = 8404
HAPROXY_STATS_URL = f"http://{LOAD_BALANCER_IP}:{HAPROXY_STATS_PORT}/stats;csv"
"""Also of an internal load balancer: they are no business of its network."""

COLLECTOR_LOG = LAB_STATE_DIR / "writes.log"
"""What the collector of a demonstration has noted."""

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
    """Where the lab's services are, as `azure up` writes it of a cluster there."""
    return {
        **plan.build_endpoints(get_load_balancer_ip(plan), f"http://{WEB_SITE_IP}"),
        **({"collector": f"http://{COLLECTOR_IP}:{collector.COLLECTOR_PORT}"} if demo else {}),
        "load_balancer_stats": HAPROXY_STATS_URL,
    }


def get_load_balancer_ip(plan: Plan) -> str:
    """Where the load balancer is reached: by this machine, or by the nodes' network alone."""
    return plan.balancer_ip if plan.settings.frontend == "internal" else LOAD_BALANCER_IP


def start_services(checkout: Path, plan: Plan, lower: Path, *site_options: str) -> None:
    """Start the metadata service, the web site and the load balancer, each unless it runs."""
    nodes_file = str(LAB_STATE_DIR / "nodes_info.json")
    start_lab_module(
        checkout, "metadata", nodes_file, plan.settings.frontend, *map(str, plan.ports)
    )
    mounts = f"--bind-ro={LAB_SITE_DIR}:/srv/site", *site_options
    _start_server_container("web-site", lower, APACHE_CONFIG, "apache2 -DFOREGROUND -f", *mounts)
    _start_server_container("load-balancer", lower, render_haproxy_config(plan), "haproxy -db -f")


def wait_for_services(demo: bool) -> None:
    """Wait until web site and load balancer answer, and our own services run.

    Raises `Refusal` with the end of the log of what does not: the log itself may go with the lab.
    """
    deadline = time.monotonic() + READY_TIMEOUT_SECONDS
    for url, box in (
        (f"http://{WEB_SITE_IP}/bootstrap/nodes_info.json", "web-site"),
        (HAPROXY_STATS_URL, "load-balancer"),
    ):
        while (answer := fetch_url(url)).status_code != 200:
            if time.monotonic() > deadline:
                said = process.read_log_tail(
                    Container(box, FABRIC_NAMESPACE).directory / "console.log"
                )
                raise CommandError(
                    f"{url}: {answer.description}; the log of the {box} ends:\n{said}"
                )
            time.sleep(process.POLL_INTERVAL_SECONDS)
    for name in ("metadata", "collector") if demo else ("metadata",):
        if not process.is_running(name):
            said = process.read_log_tail(LAB_STATE_DIR / f"{name}.log")
            raise CommandError(f"the {name} service ended; its log ends:\n{said}")


def compute_probe_interval(plan: Plan) -> float:
    """How often the load balancer asks: as on Azure, or faster so that it follows a fast lab."""
    return min(plan.probe.interval_seconds, plan.settings.period_seconds / 4)


def render_haproxy_config(plan: Plan) -> str:
    """HAProxy's configuration: streams, as Azure's; without a node that answers 200, nothing.

    Azure's forwards the attempt to connect, so clients notice at once if nobody takes it. HAProxy
    has accepted by then, and hangs up: without a retry, and soon (`HANG_UP_SECONDS` of ask.py).
    A server without a port gets the one that the client asked for. HAProxy forwards no UDP.
    """
    probe = plan.probe
    every = f"inter {compute_probe_interval(plan) * 1000:.0f}ms"
    check = f"check port {probe.port} {every} rise {probe.threshold} fall {probe.threshold}"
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
    """Where HAProxy takes connections; nothing where UDP alone is forwarded."""
    address = get_load_balancer_ip(plan)
    ports = [port.number for port in plan.ports if port.protocol == "Tcp"]
    binds = "".join(f"    bind {address}:{port}\n" for port in ports)
    return f"frontend public\n{binds}    default_backend nodes\n" if ports else ""


def start_lab_module(checkout: Path, module: str, *words: str) -> None:
    """Start a module of `deploy.lab` in the fabric, unless it runs.

    Python finds it in the folder where it starts, which some have told it not to look at.
    """
    if process.is_running(module):
        return
    python = ["env", "--unset=PYTHONSAFEPATH", sys.executable, "-B", "-m", f"deploy.lab.{module}"]
    command = ["ip", "netns", "exec", FABRIC_NAMESPACE, *python, *words]
    process.start_in_cgroup(module, command, log=LAB_STATE_DIR / f"{module}.log", cwd=checkout)


def _start_server_container(
    name: str, lower: Path, config: str, command: str, *options: str
) -> None:
    box = Container(name, FABRIC_NAMESPACE)
    if box.is_running:
        return
    mount_overlay(lower, box.directory)
    write_atomically(box.root / "etc/lab.conf", config.encode())
    container.start_container(box, *options, "--as-pid2", *command.split(), "/etc/lab.conf")
