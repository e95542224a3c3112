"""Refuse an `azure up` that would strand data before it changes any resource."""

from collections.abc import Mapping
from contextlib import suppress

from deploy import CommandError
from deploy.azure.inventory import AzureCluster
from deploy.azure.reconcile import Action, Change
from deploy.cluster.service import Service
from deploy.operations.nodes.data_search import search_serving_node
from deploy.status.judging.running_cluster import RunningCluster
from deploy.status.judging.stranded_data import SearchResult, validate_no_data_is_stranded


def validate_planned_release(cluster: AzureCluster, changes: Mapping[str, Change]) -> None:
    """Raise `CommandError` if the planned release would leave data behind on a node."""
    if cluster.site_error or not cluster.latest_release:
        return
    draft = cluster.build_next_release()
    if not draft:
        return
    # The operator's address may have changed, and only `azure up` can admit the new one. It changes
    # the firewalls before it publishes, and the review of the release then searches again.
    changes_firewall = any(
        name.startswith("firewall ") and change.action != Action.LEAVE
        for name, change in changes.items()
    )
    search = search_if_reachable if changes_firewall else search_serving_node
    running = cluster.open_running_cluster()
    validate_no_data_is_stranded(running, draft.release, cluster.settings.service, search)


def search_if_reachable(cluster: RunningCluster, service: Service) -> SearchResult | None:
    """Search the node that has the service's data, or return None if that is not possible."""
    with suppress(CommandError):
        return search_serving_node(cluster, service)
    return None
