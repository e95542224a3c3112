"""Decide which of the VMs that `azure up` creates must start drained."""

from deploy import CommandError
from deploy.azure.inventory import AzureCluster
from deploy.azure.node_systems import compare_node_systems, describe_other_systems


def plan_drained_nodes(cluster: AzureCluster) -> None:
    """Record in `cluster` which new nodes start drained, with messages that tell the operator why.

    A drained node votes, but never becomes active. A new node is drained if it is a witness, or if
    its operating system differs from that of the nodes that use the data on the shared disk. Raise
    `CommandError` if no node would be left to serve.
    """
    image = cluster.settings.image
    names = [node.name for node in cluster.plan.nodes]
    existing_vms = {
        name: cluster.existing[f"virtual machine {name}"]
        for name in names
        if f"virtual machine {name}" in cluster.existing
    }
    new_nodes = [name for name in names if name not in existing_vms]
    drained = set(cluster.latest_release.release.drained if cluster.latest_release else ())
    comparison = compare_node_systems(image, existing_vms, cluster.state_dir)

    reason_by_node = {}
    if comparison.other_systems:
        cluster.node_messages.append(describe_other_systems(image, comparison.other_systems))
    # Drained nodes do not touch the data, so they count only if there are no others.
    serving_nodes = existing_vms.keys() - drained or existing_vms.keys()
    if not serving_nodes.isdisjoint(comparison.other_systems):
        reason = "its operating system differs from that of the others"
        reason_by_node = dict.fromkeys(new_nodes, reason)
    elif new_nodes and comparison.is_unverified:
        cluster.node_messages.append(
            "warning: no node could be asked for its operating system. If you have upgraded the"
            " nodes, check that the `image` setting names their new release."
        )
    last_node = names[-1]
    if cluster.settings.witness_size and last_node in new_nodes:
        reason_by_node[last_node] = "it is a witness (witness_size), which only votes"

    if drained.union(reason_by_node).issuperset(names):
        name, reason = next(iter(reason_by_node.items()))
        raise CommandError(
            f"{name} would have to start drained, because {reason}, but all other nodes are"
            " drained. Run `undrain` for a node that may serve, and then run `$ azure up` again."
        )
    cluster.nodes_to_drain = tuple(reason_by_node)
    cluster.node_messages += [
        f"{name} starts drained, because {reason}. To let it serve, run `active-passive undrain"
        f" {name} --cluster {cluster.settings.name}`."
        for name, reason in reason_by_node.items()
    ]
