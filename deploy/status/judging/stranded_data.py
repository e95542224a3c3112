"""Refuse a release whose rollout would move the service away from data on a node's own disk.

Today's agents report such data in their status. For a `[service]` from before `local_directories`,
the command searches the node itself.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from hashlib import sha256
from pathlib import PurePosixPath
from typing import NamedTuple

from agent.config.release import Application, Release
from agent.data.unlisted import UnlistedData
from agent.disk.listed_places import EVERYWHERE, is_inside_any
from agent.installer.description import DESCRIPTION_NAME
from deploy import CommandError
from deploy.cluster.omitted_settings import OmittedSettingsError
from deploy.cluster.service import Service
from deploy.release.application_files import get_application_file_path
from deploy.release.declared_places import UnlistedPlacesError
from deploy.release.directory_steps import format_steps, list_steps_to_share
from deploy.release.edit import build_agent
from deploy.release.publish import parse_agent_version
from deploy.release.service_stop import get_service_stop, identify_version
from deploy.release.supported_versions import OLDEST_SUPPORTED_VERSION
from deploy.status.explaining.hints import format_name_list
from deploy.status.explaining.sharing_steps import explain_stranded_data
from deploy.status.judging.running_cluster import RunningCluster
from deploy.status.judging.upgrade_guard import read_published_agent


class SearchResult(NamedTuple):
    """What the node that has the service's data keeps on its own disk."""

    node: str
    unlisted: UnlistedData
    unshared: Sequence[str]  # These new entries of `directories` have files there.


DataSearch = Callable[[RunningCluster, Service], SearchResult | None]
"""Searches the node that has the service's data. Raises `CommandError` if it cannot look."""

UPGRADE_REFUSAL = "Nothing was published, because the upgrade from version 0.17.1 needs more steps."
MISSING_FILE_STEP = (
    "The cluster has a [service], and the upgrade must compare the service's data with that table."
    " Run the command with the cluster.toml that describes the service."
)
CONFINEMENT_NOTICE = (
    "After the upgrade, your own units can write only to `directories`, to `local_directories`, and"
    " to the usual places for temporary files, logs and caches. The content of `local_directories`"
    " stays behind when the service moves."
)
MISSING_KEY_STEP = "Add this line to the [service] table of {file}:\n  local_directories = []"
FAILED_SEARCH_STEP = (
    "The upgrade moves the service to another node, so the command must first search the active"
    " node over SSH for data that would stay behind. {problem}\n"
    "Upgrade once from a computer that can log in. If the cluster needs a repair first, use version"
    " 0.17.1 for that. Only if `directories` has everything that must follow the service, you can"
    ' skip the search with local_directories = ["/"].'
)
MISSING_DISK_STEP = (
    "To keep the data, first give the cluster a shared disk with version 0.17.1, and leave"
    " [service] as it was until then: see docs/disk.md#add-the-disk-to-an-existing-cluster."
    " Then run this command again."
)


def fail_to_search(_cluster: RunningCluster, _service: Service) -> SearchResult:
    """Serve as the `DataSearch` of a command that does not log in to the nodes."""
    raise CommandError("This command cannot do that, so run `active-passive publish`.")


def validate_no_data_is_stranded(
    cluster: RunningCluster, release: Release, service: Service | None, search: DataSearch
) -> None:
    """Raise `CommandError` with the steps to take if `release` would leave data behind.

    `service` is the table that the release's version was made from, if this command has read one.
    """
    previous = cluster.release
    if not (previous and previous.application and release.application):
        return
    is_new_version = identify_version(release) != identify_version(previous)
    if is_new_version and service is None:
        return  # The project has left `[service]`, so it can list nothing.
    if (is_new_version or release.files != previous.files) and (
        steps := list_upgrade_steps(cluster, service, search)
    ):
        raise CommandError("\n\n".join([UPGRADE_REFUSAL, *steps]))
    stop = get_service_stop(previous)
    if not (is_new_version and service) or (stop and stop.node):
        return
    if release.application.version != cluster.proven_version:
        refuse_reported_data(cluster, service)


def refuse_reported_data(cluster: RunningCluster, service: Service) -> None:
    """Raise `CommandError` if a node reports data that a `[service]` table does not list."""
    reports = {node.node: node.unlisted_data for node in cluster.nodes if node.unlisted_data}
    if found := select_unlisted(reports, service):
        steps = explain_stranded_data(found, cluster.active_node)
        raise CommandError(
            "Nothing was published, because the rollout would move the service away from data on"
            f" {format_name_list(list(found))}.\n{steps}"
        )


def select_unlisted(
    reports: Mapping[str, UnlistedData], service: Service
) -> dict[str, UnlistedData]:
    """Return what a `[service]` table does not list, for the nodes that have any such data."""
    lists = service.directories, service.local_directories
    compared = {name: data.compare_with(*lists) for name, data in reports.items()}
    return {name: data for name, data in compared.items() if data.places}


# ---- The upgrade of a `[service]` from before `local_directories`


def list_upgrade_steps(
    cluster: RunningCluster, service: Service | None, search: DataSearch
) -> list[str]:
    """Return a paragraph for each thing that must be done before an old `[service]` is upgraded."""
    latest = cluster.release.application if cluster.release else None
    if not latest or not (
        lacks_local_directories(cluster, latest)
        or lacks_local_directories(cluster, cluster.serving_application or latest)
    ):
        return []
    if service is None:
        return [MISSING_FILE_STEP]
    is_search_optional = EVERYWHERE in service.local_directories
    if is_search_optional and not list_new_directories(cluster, service):
        return []
    key_steps = []
    if not service.names_local_directories:
        key_steps = [f"{CONFINEMENT_NOTICE} {MISSING_KEY_STEP.format(file=service.config.path)}"]
    try:
        result = search(cluster, service)
    except CommandError as error:
        return [] if is_search_optional else [*key_steps, FAILED_SEARCH_STEP.format(problem=error)]
    shared = cluster.serving_version.table.get("directories", ())
    return list_steps_for_data(result, service, shared, key_steps) if result else key_steps


def list_steps_for_data(
    result: SearchResult, service: Service, shared: Sequence[str], key_steps: list[str]
) -> list[str]:
    """Return the steps of an upgrade after a search, given those for a missing key.

    Listing a directory is not enough here. The update of the agent moves the service before any
    node has the new version, so the data must be on the shared disk by then.
    """
    name = result.node
    found = select_unlisted({name: result.unlisted}, service)
    shareable = [
        place.path for data in found.values() for place in data.places if place.can_be_shared
    ]
    at_risk = [*shareable, *result.unshared]
    if at_risk and not result.unlisted.has_shared_disk:
        return [
            f"{name} has data in {format_name_list(at_risk)}, which the upgrade would leave behind."
            f" If that does no harm, list it in `local_directories`. {MISSING_DISK_STEP}",
            *key_steps,
        ]
    steps = key_steps
    if found:  # The lines to paste have the key too.
        steps = [CONFINEMENT_NOTICE, f"{name} has data. {explain_stranded_data(found, name)}"]
    if not result.unshared:
        return steps
    return [
        *steps,
        f"The upgrade moves the service away from {name}, whose own disk has the files in"
        f" {format_name_list(result.unshared)}. First copy them to the shared disk. The service is"
        f" down during the copy:{format_steps(list_steps_to_share(result.unshared, shared, name))}",
    ]


def list_new_directories(cluster: RunningCluster, service: Service) -> list[str]:
    """Return the `directories` that those of the version that serves do not cover."""
    shared = cluster.serving_version.table.get("directories", ())
    return [name for name in service.directories if not is_inside_any(PurePosixPath(name), shared)]


def lacks_local_directories(cluster: RunningCluster, application: Application) -> bool:
    """Return whether a published version has a `[service]` from before that key existed."""
    version = cluster.open_version(application)
    if version.table:
        return "local_directories" not in version.table
    site, release = cluster.site, cluster.release
    if not (site and release) or release.agent_file.sha256 == sha256(build_agent()).hexdigest():
        return False
    # The description is lost, or this computer cannot decrypt it. The agent shows its age.
    path = get_application_file_path(application, DESCRIPTION_NAME)
    if not version.has_service and (version.digests or path not in site.list_checksums()):
        return False
    agent = read_published_agent(site, release) or b""
    return parse_agent_version(agent) <= OLDEST_SUPPORTED_VERSION


@contextmanager
def include_upgrade_steps(
    cluster: RunningCluster, service: Service | None, search: DataSearch
) -> Iterator[None]:
    """Add the steps of an upgrade to a refusal that asks for other edits of cluster.toml."""
    try:
        yield
    except (OmittedSettingsError, UnlistedPlacesError) as error:
        steps = list_upgrade_steps(cluster, service, search) if service else []
        if not steps:
            raise
        # The search finds the places that the unit files declare too, and knows who has the data.
        opening = str(error) if isinstance(error, OmittedSettingsError) else UPGRADE_REFUSAL
        raise CommandError("\n\n".join([opening, *steps])) from error
