"""Refuse a release whose rollout would move the service away from data on a node's own disk."""

from collections.abc import Mapping
from pathlib import PurePosixPath

from agent.config.release import Release
from agent.data.listed_places import is_inside_any, list_places_without_entry
from agent.data.unlisted import UnlistedData, UnlistedPlace
from deploy import CommandError
from deploy.cluster.service import Service
from deploy.release.service_stop import get_service_stop, identify_version
from deploy.release.supported_versions import UPGRADE_STEP
from deploy.status.explaining.hints import format_name_list
from deploy.status.explaining.sharing_steps import explain_stranded_data
from deploy.status.judging.running_cluster import RunningCluster


def validate_no_data_is_stranded(
    cluster: RunningCluster, release: Release, service: Service | None
) -> None:
    """Raise `CommandError` with the steps to take if `release` would leave data behind.

    `service` is the table that the release's version was made from, if this command has read one.
    """
    previous = cluster.release
    if not (previous and previous.application and release.application):
        return
    if release.files != previous.files:
        refuse_unsearched_version(cluster)
    is_new_version = identify_version(release) != identify_version(previous)
    stop = get_service_stop(previous)
    if not (is_new_version and service) or (stop and stop.node):
        return
    if release.application.version != cluster.proven_version:
        refuse_reported_data(cluster, service)


def refuse_unsearched_version(cluster: RunningCluster) -> None:
    """Raise `CommandError` if the version that serves is from before `local_directories`.

    Only the upgrade with 0.18.0 searches for the data of such a version before the service moves.
    """
    table = cluster.serving_version.table
    if table and "local_directories" not in table:
        raise CommandError(
            "Nothing was published, because the cluster still serves a version of the service from"
            f" before the upgrade to 0.18.0. {UPGRADE_STEP}."
        )


def refuse_reported_data(cluster: RunningCluster, service: Service) -> None:
    """Raise `CommandError` if a node reports data that a `[service]` table does not list."""
    reports = {node.node: node.unlisted_data for node in cluster.nodes if node.unlisted_data}
    if found := select_unlisted(reports, service):
        shared = {path for report in reports.values() for path in report.directories}
        steps = explain_stranded_data(found, cluster.active_node, shared)
        raise CommandError(
            "Nothing was published, because the rollout would move the service away from data on"
            f" {format_name_list(list(found))}.\n{steps}"
        )


def select_unlisted(
    reports: Mapping[str, UnlistedData], service: Service
) -> dict[str, UnlistedData]:
    """Return what a `[service]` table does not list, for the nodes that have any such data."""
    lists = service.directories, service.local_directories
    # The previous release also reports files in these places, and must not block its own upgrade.
    exempt = ["/root", *list_places_without_entry(service.units, ())]

    def is_data(place: UnlistedPlace) -> bool:
        return place.evidence not in ("written", "writable") or not is_inside_any(
            PurePosixPath(place.path), exempt
        )

    compared = {
        name: data._replace(places=tuple(filter(is_data, data.places))).compare_with(*lists)
        for name, data in reports.items()
    }
    return {name: data for name, data in compared.items() if data.places}
