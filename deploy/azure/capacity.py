"""Whether Azure has room for the cluster: sizes, cores, addresses. If not, what works instead."""

import math
import re
import shlex
import sys
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from functools import partial
from typing import NamedTuple

from deploy import CommandError
from deploy.azure.client import VmSize
from deploy.azure.image import VmImage, resolve_image
from deploy.azure.inventory import AzureCluster, find_missing_resources
from deploy.azure.resources import has_allocation_failed
from deploy.cluster.plan import Node
from deploy.cluster.settings import Settings

CAPACITY_PROVIDERS = frozenset({"Microsoft.Compute", "Microsoft.Network"})
"""The providers that tell sizes and limits, once they are registered."""

PUBLIC_IP_QUOTAS = (
    "publicipaddresses",
    "standardskupublicipaddresses",
    "ipv4standardskupublicipaddresses",
)
"""Each of Azure's names for a limit that a new public address comes under.

Not of static ones: those are of the old SKU, of which new subscriptions may have none.
"""

AZURE_DOCS_URL = "https://learn.microsoft.com/azure"
QUOTA_INCREASE_HINT = (
    f"Ask Azure for a higher quota ({AZURE_DOCS_URL}/quotas/quickstart-increase-quota-portal). A free trial"
    " and a student's subscription get none: upgrade them to pay-as-you-go"
    f" ({AZURE_DOCS_URL}/cost-management-billing/manage/upgrade-azure-subscription). Then try again."
)


class Capacity(NamedTuple):
    """What is still to be made of a cluster, and what its region has for it."""

    cluster: AzureCluster
    nodes: list[Node]
    image: VmImage
    sizes: Mapping[str, VmSize]
    remaining_quotas: Mapping[str, int]  # of what is limited

    def get_remaining_quota(self, limit: str) -> float:
        """How much more there may be; Azure does not tell what has no limit."""
        return self.remaining_quotas.get(limit, math.inf)

    def find_exceeded_quotas(self) -> dict[str, int]:
        """How much the cluster needs of what there is too little; of addresses, by one name."""
        addresses = sum(
            key.startswith("public address ") for key in find_missing_resources(self.cluster)
        )
        needed = Counter({min(PUBLIC_IP_QUOTAS, key=self.get_remaining_quota): addresses})
        for size in (self.sizes[node.size] for node in self.nodes if node.size in self.sizes):
            needed.update(dict.fromkeys(("cores", size.family), size.cores))
        return {
            name: count for name, count in needed.items() if count > self.get_remaining_quota(name)
        }

    def find_nodes_with_unavailable_size(self) -> list[Node]:
        """The nodes whose zone does not have their size."""
        zones = {name: size.zones for name, size in self.sizes.items()}
        return [node for node in self.nodes if f"{node.zone}" not in zones.get(node.size, ())]

    def find_alternative_sizes(self) -> list[str]:
        """The smallest other sizes of which all these nodes can be made.

        Last come those that are smaller than what the operator chose, or the other nodes have.
        """
        zones, now = {f"{node.zone}" for node in self.nodes}, {node.size for node in self.nodes}
        needs_premium_disks = self.cluster.settings.disk_gib > 0
        is_chosen = "size" in self.cluster.settings.explicit_names
        has_others = len(self.nodes) < len(self.cluster.plan.nodes)
        least = [self.sizes[name] for name in now & self.sizes.keys() if is_chosen or has_others]
        fitting = [
            (any(size.is_smaller_than(one) for one in least), size.cores, size.memory_gib, name)
            for name, size in self.sizes.items()
            if name not in now
            and size.memory_gib >= 2
            and zones <= size.zones
            and self.image.is_compatible_with(size)
            and (size.has_premium_disks or not needs_premium_disks)
            and len(self.nodes) * size.cores
            <= min(self.get_remaining_quota("cores"), self.get_remaining_quota(size.family))
        ]
        return [name for *_, name in sorted(fitting)]


def fetch_capacity(cluster: AzureCluster, unplaced: Sequence[Node] = ()) -> Capacity:
    """Ask what the region has for the nodes that are to be made, and for those without a host."""
    cloud, wanted, region = cluster.client, find_missing_resources(cluster), cluster.settings.region
    new_nodes = [node for node in cluster.plan.nodes if f"virtual machine {node.name}" in wanted]
    nodes = [*new_nodes, *unplaced]
    image = resolve_image(cloud, cluster.settings) if nodes else VmImage()
    sizes = cloud.list_vm_sizes(region) if nodes else {}
    return Capacity(cluster, nodes, image, sizes, cloud.get_remaining_quotas(region))


def validate_capacity(cluster: AzureCluster) -> None:
    """Refuse what a zone does not have or the subscription may not, before anything is created.

    Fill in what image and size decide about new machines.
    """
    kinds = ("virtual machine ", "public address ")
    if not any(key.startswith(kinds) for key in find_missing_resources(cluster)):
        return
    room = fetch_capacity(cluster)
    if problems := "; ".join([*describe_unavailable_sizes(room), *describe_exceeded_quotas(room)]):
        raise CommandError(f"{cluster.settings.region}: {problems}.\n{format_size_hint(room)}")
    cluster.purchase_body = room.image.purchase_body
    have_it = all(room.sizes[node.size].has_trusted_launch for node in room.nodes)
    cluster.secure_boot = room.image.secure_boot if have_it else ""


def describe_unavailable_sizes(room: Capacity) -> Iterator[str]:
    """What to say of the first node whose zone does not have its size."""
    for node in room.find_nodes_with_unavailable_size()[:1]:
        zones = room.sizes[node.size].zones if node.size in room.sizes else ()
        yield (
            f"{node.name}: size {node.size} is not available to you in zone {node.zone} (zones"
            f" that have it: {', '.join(sorted(zones)) or 'none'})"
        )


def describe_exceeded_quotas(room: Capacity) -> Iterator[str]:
    """What to say of each limit that is too low."""
    for name, count in room.find_exceeded_quotas().items():
        what = "cores" if name == "cores" else f"cores of {name}"
        what = "public addresses" if name in PUBLIC_IP_QUOTAS else what
        yield (
            f"the cluster needs {count} more {what}, and this subscription may have"
            f" {room.remaining_quotas[name]} more"
        )


# ---- What works instead


def register_hint_providers(cluster: AzureCluster) -> None:
    """Let the remedies know what this cluster can be made with instead, by what a refusal says."""
    cluster.client.hint_providers = {
        "region": partial(suggest_region, cluster),
        "size": partial(suggest_size, cluster),
        "tags": partial(suggest_tag_options, cluster.settings),
    }


def suggest_tag_options(settings: Settings, refusal: str) -> str:
    """The options for tags that a policy misses, and for those in the file, which they replace."""
    missed = re.findall(r"tags\[([^]]+)\] (\w+) ([^,]+)", refusal)
    tags = [f"{name}={'VALUE' if how == 'Exists' else value}" for name, how, value in missed]
    if not any(word.startswith("--tags") for word in sys.argv):
        tags = [*settings.tags, *tags]
    return shlex.join(word for tag in tags for word in ("--tags", tag))


def suggest_region(cluster: AzureCluster, refusal: str) -> str:
    """A command that works where Azure or a policy takes no cluster in this region.

    Regions that were tried before are in the line that this command came from, or the group's.
    """
    tried = {cluster.settings.region, (cluster.group or {}).get("location"), *sys.argv}
    allowed = " ".join(re.findall(r" location NotIn ([^,]+)", refusal)).split()
    regions = allowed or cluster.client.list_allowed_regions() or [Settings.region]
    others = [region for region in regions if region not in tried]
    return f"Run `azure up --region {others[0]}`." if others else "Choose another region."


def suggest_size(cluster: AzureCluster, refusal: str) -> str:
    """A command that works where a machine got no host, or a policy allows no such size."""
    machines = {node: f"virtual machine {node.name}" for node in cluster.plan.nodes}
    unplaced = [
        n for n, key in machines.items() if has_allocation_failed(cluster.existing.get(key, {}))
    ]
    allowed = " ".join(re.findall(r"/sku\.name \w+ ([^,]+)", refusal)).split()
    return format_size_hint(fetch_capacity(cluster, unplaced), allowed)


def format_size_hint(room: Capacity, allowed: Sequence[str] = ()) -> str:
    """A command that works where these nodes can't be made of the size that they should have."""
    exceeded, settings = room.find_exceeded_quotas().keys(), room.cluster.settings
    fitting = [name for name in room.find_alternative_sizes() if name in (allowed or room.sizes)]
    if exceeded & {*PUBLIC_IP_QUOTAS} or not fitting:
        return QUOTA_INCREASE_HINT
    now = {
        node.size
        for node in (not exceeded and room.find_nodes_with_unavailable_size()) or room.nodes
    }
    options = {"--size": settings.size, "--witness-size": settings.witness_size}
    words = [word for option, old in options.items() if old in now for word in (option, fitting[0])]
    return f"Run `azure up {shlex.join(words)}`."
