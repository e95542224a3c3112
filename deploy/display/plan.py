"""The plan of a cluster, as people read it before they spend money."""

from collections.abc import Iterator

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
    Plan,
    assign_placeholder_addresses,
    build_peer_rules,
    is_url,
)


def print_plan(plan: Plan, console: Console) -> None:
    """Print what the cluster consists of, who may reach it, and how fast it is."""
    to_make = () if uses_existing_vms(plan) else ("zone", "size")
    kind = "public" if plan.settings.frontend == "dns" else "private"
    nodes = Table("node", f"{kind} address", *to_make, title=f"Plan of {plan.settings.name}")
    for node in plan.nodes:
        values = (str(node.zone), node.size) if to_make else ()
        address = node.public_ip if kind == "public" else node.private_ip
        nodes.add_row(node.name, address or "as Azure gives", *values)
    console.print(nodes)
    for title, rows in {
        "Besides": describe_resources(plan),
        "At worst": describe_worst_case_times(plan),
    }.items():
        table = Table(title=title, box=box.SIMPLE, show_header=False)
        for row in rows:
            table.add_row(*row)
        console.print(table)
    rules = Table("inbound rule", "priority", "protocol", "port", "from", title="On every node")
    peers = build_peer_rules(assign_placeholder_addresses(plan))  # one rule for each address
    for rule in sorted((*plan.firewall, *peers[:1]), key=lambda rule: rule.priority):
        port = "any" if rule.port is None else str(rule.port)
        source = "your own address" if is_url(rule.source) else rule.source
        source = "the nodes" if rule in peers else source
        rules.add_row(rule.name, str(rule.priority), rule.protocol, port, source)
    console.print(rules)


def uses_existing_vms(plan: Plan) -> bool:
    """Whether it is of machines that run already, whose zones and sizes nobody has told."""
    return not plan.network and not plan.settings.subnet


def describe_resources(plan: Plan) -> Iterator[tuple[str, str]]:
    """What there is besides the machines. Azure charges for most of it, also while they are off."""
    settings, probe = plan.settings, plan.probe
    ports = ", ".join(map(str, plan.ports))
    checks = f"asks for {probe.path} at port {probe.port} every {probe.interval_seconds} s"
    if settings.frontend == "dns":
        yield "name of the active node", f"by Azure Traffic Manager, for example; {checks}"
    else:
        yield f"{settings.frontend} load balancer", f"forwards {ports}; {checks}"
    if uses_existing_vms(plan):
        return
    public = [f"{len(plan.nodes)} for the nodes"] * settings.public_ips
    public += ["1 for the load balancer"] * (settings.frontend == "public")
    public += ["1 for the NAT gateway"] * (not settings.public_ips and not settings.subnet)
    if public:
        yield "public addresses", ", ".join(public)
    if not settings.public_ips and not settings.subnet:
        yield "NAT gateway", "the nodes' way out"
    yield "network", settings.subnet or plan.network
    yield "web site", plan.web_server_url or f"{settings.web_site}, in a storage account"
    yield "system disks", f"{len(plan.nodes)} standard SSDs with {settings.image}"
    if settings.disk_gib:
        yield "disk of the active node", f"{settings.disk_gib} GiB of premium SSD in all zones"


def describe_worst_case_times(plan: Plan) -> Iterator[tuple[str, str]]:
    """How long clients may have to wait, at worst."""
    settings = plan.settings
    lengths = settings.period_seconds, settings.look_seconds, settings.pause_seconds
    bare, service = derive_timing(*lengths), derive_timing(*lengths, settings.stop_seconds)
    outage_seconds = compute_max_outage_seconds(service, len(plan.nodes), settings.start_seconds)
    yield "after a crash, another node is active", f"{compute_max_failover_seconds(bare):.1f} s"
    yield "or begins to start your service", f"{compute_max_failover_seconds(service):.1f} s"
    if settings.frontend == "dns":
        later_seconds = plan.probe.interval_seconds + DNS_TTL_SECONDS
        yield "its name leads there", f"up to {later_seconds} s later"
    again = f"{outage_seconds:.0f} s after one could run it again; longer after late starts"
    yield "if that fails on every node", again
