"""Decide which of the VMs that `azure up` creates must start drained."""

from deploy import CommandError
from deploy.azure.inventory import AzureCluster
from deploy.azure.node_systems import compare_node_systems, describe_other_systems


def plan_drained_nodes(cluster: AzureCluster) -> None:
    """Record in `cluster` the new nodes that must not serve yet, and the messages that say why.

    Raise `CommandError` if no other node would be left to serve.
    """
    image = cluster.settings.image
    names = [node.name for node in cluster.plan.nodes]
    keys = {name: f"virtual machine {name}" for name in names}
    vms = {name: cluster.existing[key] for name, key in keys.items() if key in cluster.existing}
    new_nodes = [name for name in names if name not in vms]
    drained = set(cluster.latest_release.release.drained if cluster.latest_release else ())
    comparison = compare_node_systems(image, vms, cluster.state_dir)

    reasons = {}
    if comparison.other_systems:
        cluster.node_messages.append(describe_other_systems(image, comparison.other_systems))
    # Drained nodes do not touch the data, so they count only if there are no others.
    serving_nodes = vms.keys() - drained or vms.keys()
    if not serving_nodes.isdisjoint(comparison.other_systems):
        reasons = dict.fromkeys(new_nodes, "its operating system differs from that of the others")
    elif new_nodes and comparison.is_unverified:
        cluster.node_messages.append(
            "warning: no node could be asked for its operating system. If you have upgraded the"
            " nodes, check that the `image` setting names their new release."
        )
    if cluster.settings.witness_size and names[-1] in new_nodes:
        reasons[names[-1]] = "it is a witness (witness_size), which only votes"

    if drained.union(reasons).issuperset(names):
        name, reason = next(iter(reasons.items()))
        raise CommandError(
            f"{name} would have to start drained, because {reason}, but all other nodes are"
            " drained. Run `undrain` for a node that may serve, and then run `$ azure up` again."
        )
    cluster.nodes_to_drain = tuple(reasons)
    cluster.node_messages += [
        f"{name} starts drained, because {reason}. To let it serve, run `active-passive undrain"
        f" {name} --cluster {cluster.settings.name}`."
        for name, reason in reasons.items()
    ]
