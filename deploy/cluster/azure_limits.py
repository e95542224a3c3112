"""Check a plan against the limits of `azure up` that are known without signing in.

They do not apply to the lab, or to machines that exist already.
"""

from deploy import CommandError
from deploy.cluster.plan import Plan
from deploy.cluster.settings import SUBNET_ID_PATTERN

MIN_GIB_BY_MAX_SHARES = {3: 1, 5: 513, 10: 4097}
"""The minimum disk size in GiB that Azure requires for sharing among up to this many VMs."""


def validate_shared_disk_size(plan: Plan) -> None:
    """Raise `CommandError` if the plan has a disk that Azure cannot attach to all nodes."""
    size_gib = plan.settings.disk_gib
    if not size_gib:
        return
    node_count = len(plan.nodes)
    sufficient_sizes = [
        gib for max_shares, gib in MIN_GIB_BY_MAX_SHARES.items() if node_count <= max_shares
    ]
    min_gib = min(sufficient_sizes, default=None)
    if min_gib is None:
        raise CommandError(
            f"The cluster has {node_count} nodes, but at most 10 nodes can share a disk on Azure."
        )
    if size_gib < min_gib:
        raise CommandError(
            f"A disk of {size_gib} GiB is too small for Azure to attach it to {node_count} nodes."
            f" Set disk_gib to {min_gib} or more."
        )


def validate_subnet_group(plan: Plan) -> None:
    """Raise `CommandError` if the `subnet` setting names a subnet in the cluster's own group."""
    match = SUBNET_ID_PATTERN.fullmatch(plan.settings.subnet)
    if match is None:
        return
    _, group, _, _ = match.groups()
    if group.lower() == plan.settings.name.lower():
        raise CommandError(
            f"subnet = {plan.settings.subnet}: the subnet is in the cluster's own resource group,"
            " which `azure down` deletes. Use a subnet in another group, or remove the `subnet`"
            " setting."
        )
