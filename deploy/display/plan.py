"""Print the plan of a cluster, so that the operator can review it before creating anything."""

from collections.abc import Iterable, Iterator
from dataclasses import replace

from rich import box
from rich.console import Console
from rich.table import Table

from agent.config.timing import (
    compute_max_failover_seconds,
    compute_max_outage_seconds,
    derive_timing,
)
from deploy.cluster.plan import (
    DNS_TTL_SECONDS,
    FirewallRule,
    Plan,
    assign_placeholder_addresses,
    build_peer_rules,
    is_url,
)
from deploy.cluster.ports import format_number_ranges, format_ports
from deploy.cluster.settings import Settings
from deploy.display.production import describe_production_gaps, describe_untested_image
lazy from agent.config.identity import SHARED_DISK_NAME


def print_plan(plan: Plan, console: Console) -> None:
    """Print the planned nodes, other resources, worst-case failover times and firewall rules."""
    console.print(render_nodes_table(plan))
    console.print(render_summary_table("Other resources", describe_resources(plan)))
    console.print(
        render_summary_table("Worst-case times after a crash", describe_worst_case_times(plan))
    )
    console.print(render_firewall_table(plan))
    for line in describe_production_gaps(plan):
        console.print(line)
    image_notice = describe_untested_image(plan.settings.image)
    if image_notice and not uses_existing_vms(plan):
        console.print(image_notice)
    if plan.settings.disk_gib and uses_existing_vms(plan):
        console.print(describe_required_disk(plan.settings))


def render_nodes_table(plan: Plan) -> Table:
    """Return a table of the nodes' addresses, with zone and size for VMs that are to be created."""
    is_public = plan.settings.frontend == "dns"
    headings = ["node", "public address" if is_public else "private address"]
    if not uses_existing_vms(plan):
        headings += ["zone", "size"]
    table = Table(*headings, title=f"Nodes of cluster {plan.settings.name}")
    for node in plan.nodes:
        address = node.public_ip if is_public else node.private_ip
        cells = [node.name, address or "assigned by Azure"]
        if not uses_existing_vms(plan):
            cells += [str(node.zone), node.size]
        table.add_row(*cells)
    return table


def render_summary_table(title: str, rows: Iterable[tuple[str, str]]) -> Table:
    """Return a titled table of labels and values, without column headings."""
    table = Table(title=title, box=box.SIMPLE, show_header=False)
    table.add_column()
    table.add_column(overflow="fold")  # Rich would cut off the end of a long URL or resource ID.
    for label, value in rows:
        table.add_row(label, value)
    return table


def render_firewall_table(plan: Plan) -> Table:
    """Return a table of the inbound firewall rules that apply to every node."""
    table = Table(
        "inbound rule", "priority", "protocol", "port", "from", title="Firewall rules on every node"
    )
    # There is one rule per peer address. The first one is shown in place of them all.
    peer_rules = build_peer_rules(assign_placeholder_addresses(plan))
    # A rule for several ports has one row per port or range.
    ports_by_rule: dict[FirewallRule, list[int]] = {}
    for rule in sorted((*plan.firewall, *peer_rules[:1]), key=lambda rule: rule.priority):
        source = rule.source
        if rule in peer_rules:
            source = "the nodes"
        elif is_url(rule.source):
            source = "this computer's address"
        port_range = rule.port if isinstance(rule.port, str) else None
        numbers = ports_by_rule.setdefault(replace(rule, port=port_range, source=source), [])
        if isinstance(rule.port, int):
            numbers.append(rule.port)
    for rule, numbers in ports_by_rule.items():
        for ports in format_number_ranges(numbers) or [str(rule.port or "any")]:
            table.add_row(rule.name, str(rule.priority), rule.protocol, ports, rule.source)
    return table


def uses_existing_vms(plan: Plan) -> bool:
    """Return whether the plan is for VMs that already exist, whose zones and sizes are unknown."""
    return not plan.network and not plan.settings.subnet


def describe_resources(plan: Plan) -> Iterator[tuple[str, str]]:
    """Yield a label and a description for each planned resource other than the VMs.

    Azure charges for most of these resources even while the VMs are off.
    """
    settings = plan.settings
    probe = plan.probe
    probe_text = f"probes {probe.path} on port {probe.port} every {probe.interval_seconds} s"
    if settings.frontend == "dns":
        yield (
            "DNS name of the active node",
            f"provided by a service such as Azure Traffic Manager, which {probe_text}",
        )
    else:
        ports = format_ports(plan.ports)
        yield f"{settings.frontend} load balancer", f"forwards {ports}; {probe_text}"
    if uses_existing_vms(plan):
        return

    needs_nat_gateway = not settings.public_ips and not settings.subnet
    public_addresses = []
    if settings.public_ips:
        public_addresses.append(f"{len(plan.nodes)} for the nodes")
    if settings.frontend == "public":
        public_addresses.append("1 for the load balancer")
    if needs_nat_gateway:
        public_addresses.append("1 for the NAT gateway")
    if public_addresses:
        yield "public addresses", ", ".join(public_addresses)
    if needs_nat_gateway:
        yield "NAT gateway", "gives the nodes outbound internet access"
    yield "network", settings.subnet or plan.network
    yield "release web site", plan.web_server_url or f"{settings.web_site}, in a storage account"
    yield "system disks", f"{len(plan.nodes)} standard SSDs with {settings.image}"
    if settings.disk_gib:
        yield "shared disk", f"{settings.disk_gib} GiB zone-redundant premium SSD"


def describe_required_disk(settings: Settings) -> str:
    """Return what `disk_gib` demands of VMs that this command does not create."""
    if settings.frontend == "dns":
        step = "VMs in different regions cannot share a disk."
    else:
        step = (
            f"Create one named `{SHARED_DISK_NAME}` in the VMs' resource group, and attach it to"
            " all of them."
        )
    return (
        f"warning: with disk_gib = {settings.disk_gib}, no node can run your service without a"
        f" shared disk. {step} If your service keeps its data elsewhere, remove `disk_gib` and"
        " `directories` before you install the nodes."
    )


def describe_worst_case_times(plan: Plan) -> Iterator[tuple[str, str]]:
    """Yield a label and the longest outage for clients in each failure scenario."""
    settings = plan.settings
    base_timing = (settings.period_seconds, settings.look_seconds, settings.pause_seconds)
    timing_without_service = derive_timing(*base_timing)
    timing_with_service = derive_timing(*base_timing, settings.failure_stop_seconds)

    failover_seconds = compute_max_failover_seconds(timing_without_service)
    yield "until failover, without a service", f"{failover_seconds:.1f} s"
    service_failover_seconds = compute_max_failover_seconds(timing_with_service)
    yield (
        "until your service begins to start",
        f"{service_failover_seconds:.1f} s",
    )
    if settings.frontend == "dns":
        dns_delay_seconds = plan.probe.interval_seconds + DNS_TTL_SECONDS
        yield "until DNS points to the new node", f"{dns_delay_seconds} s more"
    outage_seconds = compute_max_outage_seconds(
        timing_with_service, len(plan.nodes), settings.start_seconds
    )
    recovery = (
        f"{outage_seconds:.0f} s after one node is repaired; longer if earlier starts timed out"
    )
    yield "if your service fails on every node", recovery
