"""Check VM size availability and quotas before creating a cluster, and suggest alternatives."""

import math
import re
import shlex
from collections import Counter
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import replace
from typing import NamedTuple

from azure.core.exceptions import HttpResponseError

from deploy import CommandError
from deploy.azure.client import VmSize
from deploy.azure.error_hints import list_tried_values
from deploy.azure.image import VmImage, resolve_image
from deploy.azure.inventory import AzureCluster, find_missing_resources
from deploy.azure.resources import Body, has_allocation_failed
from deploy.azure.temporary_group import TEMPORARY_GROUP_TAG
from deploy.cluster.operating_systems import find_image_system
from deploy.cluster.plan import Node
from deploy.cluster.settings import Settings

CAPACITY_PROVIDERS = frozenset({"Microsoft.Compute", "Microsoft.Network"})
"""The resource providers that must be registered before VM sizes and quotas can be listed."""

PUBLIC_IP_QUOTAS = (
    "publicipaddresses",
    "standardskupublicipaddresses",
    "ipv4standardskupublicipaddresses",
)
"""The quotas that a new public IP address counts against.

The quota for static addresses is not among them. It applies to the old Basic SKU, and may be zero
in a new subscription.
"""

MIN_MEMORY_GIB = 2
"""VM sizes with less memory than this are never suggested."""

DEFAULT_CORES = 2
DEFAULT_MEMORY_GIB = 4
"""These describe the default VM size, which a region's list may lack."""

RETIRING_SIZE_PATTERN = re.compile(
    r"""Standard_(
        A\d+m?_v2 | B\d+[lm]?s
        | DS?[\d-]+i?(_v2)? | [DE][\d-]+i?s?_v3
        | DC\d+d?s?_v[23] | [DE]C\d+ad?s_cc_v5
        | F\d+s?(_v2)? | GS?[\d-]+ | L\d+s(_v2)? | M192id?m?s_v2
        | N[CV]\d+r?s_v3 | NV\d+as_v4 | NP\d+s | HC[\d-]+rs | HB[\d-]+rs_v2
    )(_Promo)?""",
    re.VERBOSE,
)
"""Matches the VM sizes for which Azure had announced a retirement by September 2026.

They are never suggested, because Azure deallocates such VMs on that date. See
https://learn.microsoft.com/azure/virtual-machines/sizes/lifecycle/retirements-and-capacity-restrictions
"""

FALLBACK_REGIONS = (Settings.region, "northeurope", "francecentral")
"""The regions that are checked as alternatives if no policy lists the allowed ones."""

MAX_CHECKED_REGIONS = 8
"""Listing the VM sizes of one region takes several seconds."""

AZURE_DOCS_URL = "https://learn.microsoft.com/azure"
QUOTA_INCREASE_HINT = (
    f"Ask Azure for a higher quota ({AZURE_DOCS_URL}/quotas/quickstart-increase-quota-portal)."
    " Free trial and student subscriptions cannot get one, so first upgrade them to pay-as-you-go"
    f" ({AZURE_DOCS_URL}/cost-management-billing/manage/upgrade-azure-subscription). Then try"
    " again."
)


class Proposal(NamedTuple):
    """The options for another VM size or region, with a note that describes any new size."""

    options: list[str]
    note: str = ""

    def format_hint(self, lead_in: str = "Run") -> str:
        """Return the advice to repeat the current command with these options."""
        return f"{self.note} {lead_in} `$ azure up {shlex.join(self.options)}`.".lstrip()


class Capacity(NamedTuple):
    """The nodes that still need a VM, and the VM sizes and quotas available in their region."""

    cluster: AzureCluster
    nodes: list[Node]
    image: VmImage
    sizes: Mapping[str, VmSize]
    remaining_quotas: Mapping[str, int]  # Unlimited quotas are omitted.

    @property
    def is_test_cluster(self) -> bool:
        """Whether the cluster is that of `azure prove`, whose next run starts with new VMs."""
        settings = self.cluster.settings
        return f"{TEMPORARY_GROUP_TAG}={settings.name}" in settings.tags

    def get_remaining_quota(self, name: str) -> float:
        """Return the unused amount of an Azure quota, or infinity if Azure reports no limit."""
        return self.remaining_quotas.get(name, math.inf)

    def find_exceeded_quotas(self) -> dict[str, int]:
        """Return the amount that the cluster needs of each Azure quota that is too low.

        Of the overlapping quotas for public IP addresses, only the tightest is reported.
        """
        missing_keys = find_missing_resources(self.cluster)
        address_count = sum(key.startswith("public address ") for key in missing_keys)
        address_quota = min(PUBLIC_IP_QUOTAS, key=self.get_remaining_quota)
        needed = Counter({address_quota: address_count})
        for node in self.nodes:
            # Azure already counts a VM that exists, even if it has no host.
            if node.size in self.sizes and f"virtual machine {node.name}" in missing_keys:
                # A VM counts against the regional core quota and against that of its family.
                size = self.sizes[node.size]
                needed.update({"cores": size.cores, size.family: size.cores})
        return {
            name: count for name, count in needed.items() if count > self.get_remaining_quota(name)
        }

    def get_available_zones(self, size_name: str) -> frozenset[str]:
        """Return the zones that offer a VM size, which are none if the region lacks the size."""
        if size_name not in self.sizes:
            return frozenset()
        return self.sizes[size_name].zones

    def find_nodes_with_unavailable_size(self) -> list[Node]:
        """Return the nodes whose VM size is not offered in their availability zone."""
        return [
            node for node in self.nodes if str(node.zone) not in self.get_available_zones(node.size)
        ]

    def has_required_zones(self) -> bool:
        """Return whether the region offers any VM size in the zones of all pending nodes."""
        zones = {str(node.zone) for node in self.nodes}
        return not zones or any(zones <= size.zones for size in self.sizes.values())

    def is_usable_size(self, size: VmSize) -> bool:
        """Return whether all pending nodes could be created with this VM size."""
        zones = {str(node.zone) for node in self.nodes}
        needs_premium_disks = self.cluster.settings.disk_gib > 0
        free_cores = min(self.get_remaining_quota("cores"), self.get_remaining_quota(size.family))
        return (
            size.memory_gib >= MIN_MEMORY_GIB
            and zones <= size.zones
            and self.image.is_compatible_with(size)
            and (size.has_premium_disks or not needs_premium_disks)
            and len(self.nodes) * size.cores <= free_cores
        )

    def get_disk_controller(self, vm: Body) -> str:
        """Return the disk controller that a VM reports, or else the default one of its size."""
        properties = vm["properties"]
        if reported := properties.get("storageProfile", {}).get("diskControllerType"):
            return str(reported).upper()
        size = self.sizes.get(properties["hardwareProfile"]["vmSize"])
        return "NVME" if size and "SCSI" not in size.disk_controllers else "SCSI"

    def find_required_controllers(self, sizes_to_replace: Collection[str]) -> set[str]:
        """Return the disk controllers that a VM size must have in order to replace these sizes."""
        controllers = set()
        system = find_image_system(self.cluster.settings.image)
        if self.cluster.settings.disk_gib and system and system.codename == "bookworm":
            controllers.add("SCSI")  # Debian 12 lacks the package that identifies NVMe disks.
        for node in self.cluster.plan.nodes:
            vm = self.cluster.existing.get(f"virtual machine {node.name}", {})
            would_resize = node.size in sizes_to_replace and has_allocation_failed(vm)
            if would_resize and not self.is_test_cluster:
                controllers.add(self.get_disk_controller(vm))  # A resize keeps the controller.
        return controllers

    def find_alternative_sizes(self, sizes_to_replace: Collection[str]) -> list[str]:
        """Return the names of other VM sizes that the pending nodes could use, smallest first.

        In place of the default size, those at least as large with up to twice its cores come first.
        If the operator chose the current size, or other nodes have it, smaller sizes come last.
        Sizes that Azure retires are left out.
        """
        current_names = {node.size for node in self.nodes}
        is_explicit = "size" in self.cluster.settings.explicit_names
        has_existing_nodes = len(self.nodes) < len(self.cluster.plan.nodes)
        preferred_minimums = []
        if is_explicit or has_existing_nodes:
            preferred_minimums = [self.sizes[name] for name in current_names & self.sizes.keys()]

        def rank_size(name: str) -> tuple[bool, bool, int, float, bool, str]:
            size = self.sizes[name]
            is_downgrade = any(size.is_smaller_than(minimum) for minimum in preferred_minimums)
            is_similar = (
                Settings.size in sizes_to_replace
                and DEFAULT_CORES <= size.cores <= 2 * DEFAULT_CORES
                and size.memory_gib >= DEFAULT_MEMORY_GIB
            )
            cost_factors = (size.cores, size.memory_gib, size.has_local_disk)
            return is_downgrade, not is_similar, *cost_factors, name

        controllers = self.find_required_controllers(sizes_to_replace)
        candidates = [
            name
            for name, size in self.sizes.items()
            if name not in current_names
            and self.is_usable_size(size)
            and controllers <= size.disk_controllers
            and not RETIRING_SIZE_PATTERN.fullmatch(name)
        ]
        return sorted(candidates, key=rank_size)


def fetch_capacity(cluster: AzureCluster, unallocated_nodes: Sequence[Node] = ()) -> Capacity:
    """Fetch the region's VM sizes and quotas for the nodes whose VM is missing or has no host."""
    client = cluster.client
    region = cluster.settings.region
    missing_keys = find_missing_resources(cluster)
    nodes = [node for node in cluster.plan.nodes if f"virtual machine {node.name}" in missing_keys]
    nodes.extend(unallocated_nodes)
    image = resolve_image(client, cluster.settings) if nodes else VmImage()
    sizes = client.list_vm_sizes(region) if nodes else {}
    return Capacity(cluster, nodes, image, sizes, client.get_remaining_quotas(region))


def validate_capacity(cluster: AzureCluster) -> None:
    """Raise `CommandError` if a needed VM size is unavailable or an Azure quota is too low.

    Otherwise, store in `cluster` the marketplace plan and Secure Boot setting for new VMs.
    """
    limited_kinds = ("virtual machine ", "public address ")
    if not any(key.startswith(limited_kinds) for key in find_missing_resources(cluster)):
        return
    capacity = fetch_capacity(cluster)
    problems = [*describe_unavailable_sizes(capacity), *describe_exceeded_quotas(capacity)]
    if problems:
        raise CommandError(
            f"{cluster.settings.region}: {'; '.join(problems)}.\n{format_capacity_hint(capacity)}"
        )
    cluster.purchase_body = capacity.image.purchase_body
    sizes = [capacity.sizes[node.size] for node in capacity.nodes]
    supports_trusted_launch = all(size.has_trusted_launch for size in sizes)
    cluster.secure_boot = capacity.image.secure_boot if supports_trusted_launch else ""


def describe_unavailable_sizes(capacity: Capacity) -> Iterator[str]:
    """Yield a message about the first node, if any, whose VM size is unavailable in its zone."""
    nodes = capacity.find_nodes_with_unavailable_size()
    if nodes:
        node = nodes[0]
        zones = ", ".join(sorted(capacity.get_available_zones(node.size)))
        yield (
            f"{node.name}: size {node.size} is not available to this subscription in zone"
            f" {node.zone} (zones that offer it: {zones or 'none'})"
        )


def describe_exceeded_quotas(capacity: Capacity) -> Iterator[str]:
    """Yield a message for each Azure quota that is too low for the cluster."""
    for name, count in capacity.find_exceeded_quotas().items():
        if name in PUBLIC_IP_QUOTAS:
            unit = "public addresses"
        elif name == "cores":
            unit = "cores"
        else:
            unit = f"cores of {name}"
        yield (
            f"the cluster needs {count} more {unit}, but the subscription's quota allows only"
            f" {capacity.remaining_quotas[name]} more"
        )


def fetch_retry_capacity(cluster: AzureCluster) -> Capacity:
    """Fetch the capacity for the nodes whose VM is missing, or was created but got no host."""
    unallocated_nodes = [
        node
        for node in cluster.plan.nodes
        if has_allocation_failed(cluster.existing.get(f"virtual machine {node.name}", {}))
    ]
    return fetch_capacity(cluster, unallocated_nodes)


def format_capacity_hint(capacity: Capacity) -> str:
    """Return a hint to use another VM size or region, or to raise a quota that is exceeded."""
    if proposal := propose_size(capacity):
        return format_size_hint(capacity, proposal)
    if capacity.find_exceeded_quotas() and capacity.has_required_zones():
        return QUOTA_INCREASE_HINT
    return format_region_hint(capacity.cluster)


def format_size_hint(capacity: Capacity, proposal: Proposal) -> str:
    """Return a hint to use another VM size, with a caveat if `azure prove` would test less."""
    if capacity.is_test_cluster and capacity.find_exceeded_quotas():
        old_name = capacity.cluster.settings.size
        new_name = proposal.options[-1]
        controllers = capacity.sizes[old_name].disk_controllers
        if controllers.isdisjoint(capacity.sizes[new_name].disk_controllers):
            lead_in = (
                "This size fits the quota, but would not test the disk controller (SCSI or NVMe)"
                f" of {old_name}. If your own cluster will use {new_name} too, run"
            )
            return f"{QUOTA_INCREASE_HINT}\n{proposal.format_hint(lead_in)}"
    return proposal.format_hint()


def propose_size(capacity: Capacity, allowed_sizes: Collection[str] = ()) -> Proposal | None:
    """Propose another VM size that is available and within the quotas, or return None.

    If `allowed_sizes` is not empty, the size is one of those lowercase names.
    """
    exceeded_quotas = capacity.find_exceeded_quotas()
    affected_nodes = capacity.find_nodes_with_unavailable_size()
    if allowed_sizes:
        affected_nodes += [
            node for node in capacity.nodes if node.size.lower() not in allowed_sizes
        ]
    if exceeded_quotas or not affected_nodes:
        affected_nodes = capacity.nodes
    sizes_to_replace = {node.size for node in affected_nodes}

    tried_sizes = list_tried_values("--size", "--witness-size")
    alternatives = [
        name
        for name in capacity.find_alternative_sizes(sizes_to_replace)
        if name not in tried_sizes and (not allowed_sizes or name.lower() in allowed_sizes)
    ]
    lacks_addresses = any(name in PUBLIC_IP_QUOTAS for name in exceeded_quotas)
    if lacks_addresses or not alternatives:
        return None

    settings = capacity.cluster.settings
    options = []
    if settings.size in sizes_to_replace:
        options += ["--size", alternatives[0]]
    if settings.witness_size in sizes_to_replace:
        options += ["--witness-size", alternatives[0]]
    size = capacity.sizes[alternatives[0]]
    cores = "1 core" if size.cores == 1 else f"{size.cores} cores"
    note = (
        f"{alternatives[0]} has {cores} and {size.memory_gib:g} GiB of memory, and its price"
        " differs."
    )
    return Proposal(options, note)


def format_region_hint(cluster: AzureCluster) -> str:
    """Return a hint to create the cluster in another region, if it can still move and one fits."""
    region = cluster.settings.region
    if cluster.client.may_hold_machines_or_disks():
        return (
            f"The cluster already has VMs or disks in {region}, so it cannot move to another"
            f" region. Try again later, or ask Azure support for capacity in {region}."
        )
    proposal = propose_region(cluster)
    if not proposal:
        subnet_note = " The configured subnet must be in that region too."
        return (
            "Choose another region that has three availability zones and offers the VM size, and"
            f" give it with --region.{subnet_note if cluster.settings.subnet else ''}"
        )
    if cluster.existing:
        return proposal.format_hint(f"{format_restart_step(cluster)} Then run")
    return proposal.format_hint()


def format_restart_step(cluster: AzureCluster) -> str:
    """Return the advice to delete an unfinished cluster. It must not have a VM or a disk."""
    return (
        "The cluster has no VMs or disks yet. To remove its other resources, run"
        f" `$ azure down --name {cluster.settings.name}`."
    )


def propose_region(cluster: AzureCluster, allowed_regions: Sequence[str] = ()) -> Proposal | None:
    """Propose another region that has the zones, a VM size and the quotas, or return None.

    If `allowed_regions` is not empty, the region is one of those.
    """
    if cluster.settings.subnet:
        return None  # A VM must be in the region of its subnet.
    subscription_regions = cluster.client.list_allowed_regions()
    candidates = list(allowed_regions or subscription_regions or FALLBACK_REGIONS)
    candidates.sort(key=lambda region: region not in subscription_regions)
    # Regions from earlier attempts appear on the command line, or as the resource group's location.
    group_region = (cluster.group or {}).get("location")
    tried_regions = {cluster.settings.region, group_region, *list_tried_values("--region")}
    candidates = [region for region in candidates if region not in tried_regions]
    fallback = None
    for region in candidates[:MAX_CHECKED_REGIONS]:
        plan = replace(cluster.plan, settings=replace(cluster.settings, region=region))
        try:
            capacity = fetch_capacity(replace(cluster, plan=plan, existing={}))
        except (HttpResponseError, CommandError):
            continue  # A policy may list names such as `europe`, or the region may lack the image.
        if not capacity.find_nodes_with_unavailable_size() and not capacity.find_exceeded_quotas():
            return Proposal(["--region", region])
        other_size = propose_size(capacity)
        if other_size and not fallback:
            fallback = Proposal(["--region", region, *other_size.options], other_size.note)
    return fallback
