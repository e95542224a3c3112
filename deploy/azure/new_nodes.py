"""Decide which of the VMs that `azure up` creates must start drained."""

from deploy import CommandError
from deploy.azure.inventory import AzureCluster
from deploy.azure.node_systems import compare_node_systems, describe_other_systems
from deploy.release.service_stop import get_service_stop


def plan_drained_nodes(cluster: AzureCluster) -> None:
    """Record in `cluster` which new nodes start drained, with messages that tell the operator why.

    A drained node votes, but never becomes active. A new node is drained if it is a witness, if it
    gets a failed version, or if its operating system differs from that of the nodes that use the
    data on the shared disk. Raise `CommandError` if no node would be left to serve.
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
    protect_service_stop(cluster, new_nodes)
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
    if new_nodes and (version := find_failed_version(cluster)):
        reason = f"it installs the failed version {version}, until you publish a working one"
        reason_by_node = dict.fromkeys(new_nodes, reason) | reason_by_node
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


def find_failed_version(cluster: AzureCluster) -> str:
    """Return the version that new VMs would install if its rollout has failed, or else ""."""
    failed = cluster.latest_release.release.application if cluster.latest_release else None
    with cluster.client.translate_errors("Azure"):
        if not (failed and cluster.open_running_cluster().has_latest_version_failed):
            return ""
        draft = None if cluster.site_error else cluster.build_next_release()
    planned = draft.release.application if draft else failed
    return failed.version if planned and planned.version == failed.version else ""


def protect_service_stop(cluster: AzureCluster, new_nodes: list[str]) -> None:
    """Refuse to create the node that `stop` has chosen, because a new VM would start the service.

    If no other node is left to take the data, only warn.
    """
    stop = get_service_stop(cluster.latest_release.release) if cluster.latest_release else None
    if stop is None or stop.node not in new_nodes:
        return
    risk = f"the service is stopped for work on its data, and a new {stop.node} would start it"
    if set(stop.drained).issubset(new_nodes):
        cluster.node_messages.append(f"warning: {risk}.")
        return
    raise CommandError(
        f"Nothing was done, because {risk}. To give another node the data, run `active-passive"
        f" stop --cluster {cluster.settings.name}`. Then run `$ azure up` again."
    )
