"""List what a cluster's settings fix for good, and what they still lack for production."""

import re
from collections.abc import Iterator

from agent.config.release import Release
from agent.config.settings import format_setting_value
from deploy.cluster.client_filter import is_placeholder, needs_http_from
from deploy.cluster.operating_systems import DEBIAN_13, TESTED_SYSTEMS, find_image_system
from deploy.cluster.plan import Plan, has_unknown_peers, wants_network_filter
from deploy.cluster.ports import Port, format_ports
from deploy.cluster.settings import INTERNET

PERMANENT_SETTINGS = (
    "name",
    "region",
    "nodes",
    "frontend",
    "cluster_port",
    "subnet",
    "public_ips",
)
EVERYBODY = (INTERNET, "0.0.0.0/0")
PLACEHOLDER_URL_PATTERN = re.compile(r"https?://([\w-]+\.)*example\.(com|net|org)([:/]|$)")
"""RFC 2606 reserves these domains for examples, such as the `notify` that `init` writes."""


def describe_permanent_settings(plan: Plan) -> str:
    """Return a sentence with the value of each setting that only a new cluster can change."""
    values = [
        f"{name} = {format_setting_value(getattr(plan.settings, name)) or 'none'}"
        for name in PERMANENT_SETTINGS
    ]
    if plan.web_server_url:  # A storage account can still be made private.
        values.append(f"web_site = {plan.web_server_url}")
    return f"These settings cannot be changed later: {', '.join(values)}."


def describe_production_gaps(plan: Plan, release: Release | None = None) -> list[str]:
    """Return the lines that list what a cluster's settings lack for production, if anything.

    `release` is the next release of a running cluster, or None for a new cluster.
    """
    gaps = [*find_operational_gaps(plan, release), *find_network_gaps(plan, is_new=release is None)]
    lines = ["Still missing for production:", *(f"- {gap}" for gap in gaps)] if gaps else []
    # This is not listed as missing, because the operator may already have a rule against it.
    if plan.settings.frontend == "internal" or plan.settings.subnet:
        lines.append(describe_open_network(plan))
    return lines


def describe_open_network(plan: Plan) -> str:
    """Return which ports every machine in the virtual network can reach despite the filters."""
    settings = plan.settings
    open_ports = list(plan.ports)
    if wants_network_filter(settings):
        own_port = Port("Tcp", settings.cluster_port)
        open_ports = [own_port] if own_port in plan.ports and has_unknown_peers(settings) else []
    targets = f"SSH and to port {format_ports(open_ports)}" if open_ports else "SSH"
    return (
        f"The virtual network and its peered networks can connect to {targets}. To restrict them,"
        " see docs/azure-operate.md#restrict-the-virtual-network."
    )


def describe_untested_image(image: str) -> str:
    """Return a notice if no test has booted the operating system of an image, or else ""."""
    system = find_image_system(image)
    if system in TESTED_SYSTEMS:
        return ""
    tested_names = " and ".join(map(str, TESTED_SYSTEMS))
    return (
        f"This project's tests have booted {tested_names}, but not {system or image}. To give a"
        f' new cluster a tested system, set image = "{DEBIAN_13.image}".'
    )


def find_operational_gaps(plan: Plan, release: Release | None) -> Iterator[str]:
    """Yield a sentence for each missing setting that would report or prevent an outage."""
    settings = plan.settings
    if not settings.notify:
        yield "Without `notify`, nobody is told about a failover or an outage."
    elif PLACEHOLDER_URL_PATTERN.match(settings.notify):
        yield "Nobody is told about an outage, because `notify` is only an example. Set your own."
    if settings.service and not settings.service.check:
        yield "Without `check` in [service], a service that hangs causes no failover."
    if settings.service and settings.service.directories and not settings.service.backup:
        yield "Without a [backup] table, the cluster makes no backups of the service's data."
    if not settings.patch_window:
        yield (
            "Without `patch_window`, each node installs updates on its own schedule, which can"
            " restart your service."
        )
    witness = plan.nodes[-1].name
    if release and settings.witness_size and witness not in release.drained:
        yield f"The witness {witness} can become active. To prevent that, run `drain {witness}`."


def find_network_gaps(plan: Plan, *, is_new: bool) -> Iterator[str]:
    """Yield a sentence for each port that is open to everybody or nobody, or shared unsafely."""
    settings = plan.settings
    ports = format_ports(plan.ports)
    if is_new and needs_http_from(settings):
        yield f"`azure up` needs `http_from`, because everybody could connect to port {ports}."
    elif any(source in EVERYBODY for source in settings.http_from):
        yield f"Everybody can connect to port {ports}. Set `http_from` to your clients' addresses."
    elif is_placeholder(settings.http_from):
        yield (
            f"`http_from` is only an example, so it admits no client to port {ports}. Set it to"
            " your own and your clients' addresses."
        )
    if any(source in EVERYBODY for source in settings.ssh_from):
        yield "Everybody can connect to SSH. Set `ssh_from` to your operators' addresses."
    if is_new and Port("Tcp", settings.cluster_port) in plan.ports:
        yield (
            f"Clients share port {settings.cluster_port} with the nodes' heartbeats, so slow"
            " requests can cause a failover. Set cluster_port = 8001 before you create the cluster."
        )
