"""List what a cluster's settings fix for good, and what they still lack for production."""

import re
from collections.abc import Iterator

from agent.config.release import Release
from agent.config.settings import format_setting_value
from deploy.cluster.operating_systems import DEBIAN_13, TESTED_SYSTEMS, find_image_system
from deploy.cluster.plan import Plan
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
PLACEHOLDER_RANGE = "192.0.2.0/24"
"""The `http_from` of `init` and the examples. RFC 5737 reserves it, so no client is in it."""
PLACEHOLDER_URL_PATTERN = re.compile(r"https?://([\w-]+\.)*example\.(com|net|org)([:/]|$)")
"""RFC 2606 reserves these domains for examples, such as the `notify` that `init` writes."""
VIRTUAL_NETWORK_NOTICE = (
    "`http_from` and `ssh_from` do not restrict the virtual network or its peered networks. To"
    " do that, first list all your clients and operators in these settings. Then add your own"
    " Deny rule for SSH and `ports` to each node's network security group, with a priority of 200"
    " or more. Never deny `cluster_port`, even if `ports` lists it. The rule survives `azure up`,"
    " but not a deployment of the template."
)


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
    # This is not listed as missing, because the operator may already have such a rule.
    if plan.settings.frontend == "internal" or plan.settings.subnet:
        lines.append(VIRTUAL_NETWORK_NOTICE)
    return lines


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
    has_notify = bool(settings.notify)
    has_patch_window = bool(settings.patch_window)
    # The nodes keep the published value of a setting that the file does not mention.
    if release and "notify" not in settings.explicit_names:
        has_notify = bool(release.encrypted_webhook_url)
    if release and "patch_window" not in settings.explicit_names:
        has_patch_window = bool(release.settings.patch_window)
    if not has_notify:
        yield "Without `notify`, nobody is told about a failover or an outage."
    elif PLACEHOLDER_URL_PATTERN.match(settings.notify):
        yield "Nobody is told about an outage, because `notify` is only an example. Set your own."
    if settings.service and settings.disk_gib and not settings.service.directories:
        yield (
            "Without `directories` in [service], only data below /srv/active is on the shared"
            " disk. All other data stays behind in a failover."
        )
    if settings.service and not settings.service.check:
        yield "Without `check` in [service], a service that hangs causes no failover."
    if not has_patch_window:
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
    if any(source in EVERYBODY for source in settings.http_from):
        yield f"Everybody can connect to port {ports}. Set `http_from` to your clients' addresses."
    elif settings.frontend == "public" and settings.http_from == (PLACEHOLDER_RANGE,):
        yield (
            f"Nobody can connect to port {ports}, because `http_from` is only an example. Set it to"
            " your own and your clients' addresses."
        )
    elif settings.http_from == (PLACEHOLDER_RANGE,):
        yield (
            f"`http_from` is only an example, so it admits no client to port {ports}. Set it to"
            " your own and your clients' addresses, or a Deny rule would block them all."
        )
    if any(source in EVERYBODY for source in settings.ssh_from):
        yield "Everybody can connect to SSH. Set `ssh_from` to your operators' addresses."
    if is_new and Port("Tcp", settings.cluster_port) in plan.ports:
        yield (
            f"Clients share port {settings.cluster_port} with the nodes' heartbeats, so slow"
            " requests can cause a failover. Set cluster_port = 8001 before you create the cluster."
        )
