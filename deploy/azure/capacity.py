"""Check VM size availability and quotas before creating a cluster, and suggest alternatives."""

import math
import re
from collections import Counter
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import replace
from typing import NamedTuple

from azure.core.exceptions import HttpResponseError

from deploy import CommandError
from deploy.azure.client import VmSize
from deploy.azure.hints.error_hints import list_tried_values
from deploy.azure.image import VmImage, resolve_image
from deploy.azure.inventory import AzureCluster, find_missing_resources
from deploy.azure.resources import Body, has_allocation_failed
from deploy.azure.temporary_group import TEMPORARY_GROUP_TAG
from deploy.cluster.operating_systems import find_image_system
from deploy.cluster.plan import Node
from deploy.cluster.settings import Settings
from deploy.util.quoting import join_arguments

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

SPECIALIZED_SIZE_PATTERN = re.compile(r"Standard_(FX|[HLMN]|[A-Z]+\d+-).*")
"""Matches the VM sizes that cost far more than others with as many usable cores.

They have GPUs or FPGAs, are built for HPC, storage or large memory, or have constrained cores.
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
        return f"{self.note} {lead_in} `$ azure up {join_arguments(self.options)}`.".lstrip()


def is_test_cluster(cluster: AzureCluster) -> bool:
    """Return whether a cluster is that of `azure prove`, whose next run starts with new VMs."""
    settings = cluster.settings
    return f"{TEMPORARY_GROUP_TAG}={settings.name}" in settings.tags


class Capacity(NamedTuple):
    """The nodes that still need a VM, and the VM sizes and quotas available in their region."""

    cluster: AzureCluster
    nodes: list[Node]
    image: VmImage
    sizes: Mapping[str, VmSize]
    remaining_quotas: Mapping[str, int]  # Unlimited quotas are omitted.

    def get_remaining_quota(self, name: str) -> float:
        """Return the unused amount of an Azure quota, or infinity if Azure reports no limit."""
        return self.remaining_quotas.get(name, math.inf)

    def count_needed_cores(self) -> Counter[str]:
        """Return the cores that the pending nodes would add to each Azure quota.

        A VM counts against the regional core quota and against that of its family. Azure already
        counts a VM that exists, even if it has no host, so only the difference to its size is new.
        """
        needed: Counter[str] = Counter()
        for node in self.nodes:
            if size := self.sizes.get(node.size):
                needed.update({"cores": size.cores, size.family: size.cores})
            vm = self.cluster.existing.get(f"virtual machine {node.name}")
            if vm and (old_size := self.get_present_size(vm)):
                needed.subtract({"cores": old_size.cores, old_size.family: old_size.cores})
        return needed

    def select_exceeded_quotas(self, needed: Mapping[str, int]) -> dict[str, int]:
        """Return the needed amounts that their Azure quotas do not allow."""
        return {
            name: count
            for name, count in needed.items()
            if count > 0 and count > self.get_remaining_quota(name)
        }

    def find_exceeded_core_quotas(self) -> dict[str, int]:
        """Return the cores that the cluster needs of each Azure quota that is too low."""
        return self.select_exceeded_quotas(self.count_needed_cores())

    def find_exceeded_quotas(self) -> dict[str, int]:
        """Return the amount that the cluster needs of each Azure quota that is too low.

        Of the overlapping quotas for public IP addresses, only the tightest is reported.
        """
        missing_keys = find_missing_resources(self.cluster)
        address_count = sum(key.startswith("public address ") for key in missing_keys)
        address_quota = min(PUBLIC_IP_QUOTAS, key=self.get_remaining_quota)
        exceeded = self.select_exceeded_quotas({address_quota: address_count})
        return exceeded | self.find_exceeded_core_quotas()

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

    def lacks_only_quota(self) -> bool:
        """Return whether a higher quota would let Azure create the nodes with their present sizes.

        A quota does not lift the restriction of a size in a region or a zone.
        """
        return bool(self.find_exceeded_quotas()) and not self.find_nodes_with_unavailable_size()

    def replace_sizes(self, old_names: Collection[str], new_name: str) -> Capacity:
        """Return a copy in which the pending nodes with one of the old VM sizes have a new one."""
        nodes = [
            replace(node, size=new_name) if node.size in old_names else node for node in self.nodes
        ]
        return self._replace(nodes=nodes)

    def is_suitable_size(self, size: VmSize) -> bool:
        """Return whether a VM of this size could run a node, regardless of zones and quotas."""
        needs_premium_disks = self.cluster.settings.disk_gib > 0
        return (
            size.memory_gib >= MIN_MEMORY_GIB
            and not size.is_confidential
            and self.image.is_compatible_with(size)
            and (size.has_premium_disks or not needs_premium_disks)
        )

    def get_disk_controller(self, vm: Body) -> str:
        """Return the disk controller that a VM reports, or else the default one of its size."""
        properties = vm["properties"]
        if reported := properties.get("storageProfile", {}).get("diskControllerType"):
            return str(reported).upper()
        size = self.get_present_size(vm)
        return "NVME" if size and "SCSI" not in size.disk_controllers else "SCSI"

    def list_vms_to_resize(self, sizes_to_replace: Collection[str]) -> list[Body]:
        """Return the VMs without a host that the next attempt would give another size."""
        if is_test_cluster(self.cluster):
            return []
        keys = [
            f"virtual machine {node.name}" for node in self.nodes if node.size in sizes_to_replace
        ]
        return [self.cluster.existing[key] for key in keys if key in self.cluster.existing]

    def get_present_size(self, vm: Body) -> VmSize | None:
        """Return the size of an existing VM, or None if the region no longer lists that size."""
        return self.sizes.get(vm["properties"]["hardwareProfile"]["vmSize"])

    def find_required_controllers(self, sizes_to_replace: Collection[str]) -> set[str]:
        """Return the disk controllers that a VM size must have in order to replace these sizes."""
        controllers = set()
        system = find_image_system(self.cluster.settings.image)
        if self.cluster.settings.disk_gib and system and system.codename == "bookworm":
            controllers.add("SCSI")  # Debian 12 lacks the package that identifies NVMe disks.
        for vm in self.list_vms_to_resize(sizes_to_replace):
            controllers.add(self.get_disk_controller(vm))  # A resize keeps the controller.
        return controllers

    def find_alternative_sizes(self, sizes_to_replace: Collection[str]) -> list[str]:
        """Return the names of other VM sizes that the pending nodes could use, smallest first.

        In place of the default size, those at least as large with up to twice its cores come first.
        If the operator chose the current size, or other nodes have it, smaller sizes come last.
        Specialized sizes and those that Azure retires are left out. Quotas are not considered.
        """
        current_names = {node.size for node in self.nodes}
        is_explicit = "size" in self.cluster.settings.explicit_names
        has_existing_nodes = len(self.nodes) < len(self.cluster.plan.nodes)
        preferred_minimums = []
        if is_explicit or has_existing_nodes:
            preferred_minimums = [self.sizes[name] for name in current_names & self.sizes.keys()]

        resized = map(self.get_present_size, self.list_vms_to_resize(sizes_to_replace))
        old_sizes = [size for size in resized if size]

        def rank_size(name: str) -> tuple[bool, bool, bool, int, float, bool, str]:
            size = self.sizes[name]
            # Azure may refuse a resize that adds or removes the local temporary disk. See
            # https://learn.microsoft.com/azure/virtual-machines/sizes/resize-vm#limitations.
            changes_local_disk = any(size.has_local_disk != old.has_local_disk for old in old_sizes)
            is_downgrade = any(size.is_smaller_than(minimum) for minimum in preferred_minimums)
            is_similar = (
                Settings.size in sizes_to_replace
                and DEFAULT_CORES <= size.cores <= 2 * DEFAULT_CORES
                and size.memory_gib >= DEFAULT_MEMORY_GIB
            )
            cost_factors = (size.cores, size.memory_gib, size.has_local_disk)
            return changes_local_disk, is_downgrade, not is_similar, *cost_factors, name

        controllers = self.find_required_controllers(sizes_to_replace)
        zones = {str(node.zone) for node in self.nodes if node.size in sizes_to_replace}
        candidates = [
            name
            for name, size in self.sizes.items()
            if name not in current_names
            and self.is_suitable_size(size)
            and zones <= size.zones
            and controllers <= size.disk_controllers
            and not RETIRING_SIZE_PATTERN.fullmatch(name)
            and not SPECIALIZED_SIZE_PATTERN.fullmatch(name)
        ]
        return sorted(candidates, key=rank_size)


def list_nodes_without_vm(cluster: AzureCluster) -> list[Node]:
    """Return the nodes whose VM does not exist."""
    missing_keys = find_missing_resources(cluster)
    return [node for node in cluster.plan.nodes if f"virtual machine {node.name}" in missing_keys]


def list_nodes_to_retry(cluster: AzureCluster) -> list[Node]:
    """Return the nodes to which the next attempt would give the VM size in its options.

    `azure up` resizes a VM that was created but got no host. `azure prove` deletes all of its VMs.
    """
    if is_test_cluster(cluster):
        return list(cluster.plan.nodes)
    unallocated_nodes = [
        node
        for node in cluster.plan.nodes
        if has_allocation_failed(cluster.existing.get(f"virtual machine {node.name}", {}))
    ]
    return [*list_nodes_without_vm(cluster), *unallocated_nodes]


def fetch_capacity(cluster: AzureCluster, nodes: list[Node]) -> Capacity:
    """Fetch the region's VM sizes and quotas for the nodes that still need a VM."""
    client = cluster.client
    region = cluster.settings.region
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
    capacity = fetch_capacity(cluster, list_nodes_without_vm(cluster))
    problems = [*describe_unavailable_sizes(capacity), *describe_exceeded_quotas(capacity)]
    if problems:
        if list_nodes_to_retry(cluster) != capacity.nodes:
            capacity = fetch_retry_capacity(cluster)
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
    """Yield a message for each Azure quota that is too low for the cluster.

    The quota for the family of an unavailable VM size is left out, because raising it cannot help.
    """
    unavailable_nodes = capacity.find_nodes_with_unavailable_size()
    unusable_families = {
        capacity.sizes[node.size].family
        for node in unavailable_nodes
        if node.size in capacity.sizes
    }
    for name, count in capacity.find_exceeded_quotas().items():
        if name in unusable_families:
            continue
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
    """Fetch the capacity for the nodes that the next attempt would create or resize."""
    return fetch_capacity(cluster, list_nodes_to_retry(cluster))


def format_capacity_hint(capacity: Capacity) -> str:
    """Return a hint to use another VM size or region, or to raise a quota that is exceeded."""
    if proposal := propose_size(capacity):
        return format_size_hint(capacity, proposal)
    if capacity.lacks_only_quota():
        return QUOTA_INCREASE_HINT
    return format_region_hint(capacity.cluster, other_fix=format_other_size_quota_hint(capacity))


def format_other_size_quota_hint(capacity: Capacity) -> str:
    """Return a hint to raise the quotas for another VM size, or "" if no size is available."""
    sizes_to_replace = find_sizes_to_replace(capacity)
    outcomes = {
        name: capacity.replace_sizes(sizes_to_replace, name)
        for name in list_untried_sizes(capacity, sizes_to_replace)
    }
    if not outcomes:
        return ""
    name = min(outcomes, key=lambda name: len(outcomes[name].find_exceeded_core_quotas()))
    shortages = "; ".join(describe_exceeded_quotas(outcomes[name]))
    return (
        f"Alternatively, use another size. {describe_size(name, capacity.sizes[name])} With that"
        f" size, {shortages}. {QUOTA_INCREASE_HINT}"
    )


def format_size_hint(capacity: Capacity, proposal: Proposal) -> str:
    """Return a hint to use another VM size, with a caveat if `azure prove` would test less."""
    if is_test_cluster(capacity.cluster) and capacity.lacks_only_quota():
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


def find_sizes_to_replace(capacity: Capacity, allowed_sizes: Collection[str] = ()) -> set[str]:
    """Return the VM sizes that are unavailable or not allowed.

    If there are none, or if a quota is exceeded, return the sizes of all pending nodes.
    """
    affected_nodes = capacity.find_nodes_with_unavailable_size()
    if allowed_sizes:
        affected_nodes += [
            node for node in capacity.nodes if node.size.lower() not in allowed_sizes
        ]
    if capacity.find_exceeded_core_quotas() or not affected_nodes:
        affected_nodes = capacity.nodes
    return {node.size for node in affected_nodes}


def list_untried_sizes(capacity: Capacity, sizes_to_replace: Collection[str]) -> list[str]:
    """Return the alternative VM sizes, best first, except those on the current command line."""
    tried_sizes = list_tried_values("--size", "--witness-size")
    alternatives = capacity.find_alternative_sizes(sizes_to_replace)
    return [name for name in alternatives if name not in tried_sizes]


def propose_size(capacity: Capacity, allowed_sizes: Collection[str] = ()) -> Proposal | None:
    """Propose another VM size that is available and within the quotas, or return None.

    If `allowed_sizes` is not empty, the size is one of those lowercase names.
    """
    sizes_to_replace = find_sizes_to_replace(capacity, allowed_sizes)
    alternatives = [
        name
        for name in list_untried_sizes(capacity, sizes_to_replace)
        if (not allowed_sizes or name.lower() in allowed_sizes)
        and not capacity.replace_sizes(sizes_to_replace, name).find_exceeded_core_quotas()
    ]
    lacks_addresses = any(name in PUBLIC_IP_QUOTAS for name in capacity.find_exceeded_quotas())
    if lacks_addresses or not alternatives:
        return None

    settings = capacity.cluster.settings
    options = []
    if settings.size in sizes_to_replace:
        options += ["--size", alternatives[0]]
    if settings.witness_size in sizes_to_replace:
        options += ["--witness-size", alternatives[0]]
    return Proposal(options, describe_size(alternatives[0], capacity.sizes[alternatives[0]]))


def describe_size(name: str, size: VmSize) -> str:
    """Return a sentence with the cores and the memory of a proposed VM size."""
    cores = "1 core" if size.cores == 1 else f"{size.cores} cores"
    return f"{name} has {cores} and {size.memory_gib:g} GiB of memory, and its price differs."


def format_region_hint(cluster: AzureCluster, other_fix: str = "") -> str:
    """Return a hint to create the cluster in another region, if it can still move and one fits.

    Otherwise, return general advice, followed by `other_fix`.
    """
    region = cluster.settings.region
    if cluster.client.may_hold_machines_or_disks():
        return (
            f"The cluster already has VMs or disks in {region}, so it cannot move to another"
            f" region. Try again later, or ask Azure support for capacity in {region}.\n{other_fix}"
        ).rstrip()
    proposal = propose_region(cluster)
    if not proposal:
        subnet_note = " The configured subnet must be in that region too."
        return (
            "Choose another region that has three availability zones and offers the VM size, and"
            f" give it with --region.{subnet_note if cluster.settings.subnet else ''}\n{other_fix}"
        ).rstrip()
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
            capacity = fetch_capacity(replace(cluster, plan=plan, existing={}), list(plan.nodes))
        except HttpResponseError, CommandError:
            continue  # A policy may list names such as `europe`, or the region may lack the image.
        if not capacity.find_nodes_with_unavailable_size() and not capacity.find_exceeded_quotas():
            return Proposal(["--region", region])
        other_size = propose_size(capacity)
        if other_size and not fallback:
            fallback = Proposal(["--region", region, *other_size.options], other_size.note)
    return fallback
