"""Search a node for unlisted data over SSH, because its agent is too old to report any."""

import json
import tempfile

from agent.data.unlisted import UnlistedData
from agent.util.json_codec import from_json
from deploy import CommandError
from deploy.cluster.service import Service
from deploy.node_programs.node_program import list_unshared_directories
from deploy.operations.nodes.access import (
    CALL_TIMEOUT_SECONDS,
    NodeAccess,
    ask_nodes_which_is_active,
    open_node_access,
    read_last_line,
)
from deploy.release.application import build_program
from deploy.release.bundle import SEARCH_ENTRY_MODULE
from deploy.release.service_stop import get_service_stop
from deploy.state_dir import StateDir
from deploy.status.judging.running_cluster import RunningCluster
from deploy.status.judging.stranded_data import SearchResult, list_new_directories
from deploy.status.reading.fetch import PARSE_ERRORS, parse_json_object

SEARCH_TIMEOUT_SECONDS = CALL_TIMEOUT_SECONDS + 60  # The program itself gives up after a minute.


def search_serving_node(cluster: RunningCluster, service: Service) -> SearchResult:
    """Return the data that a move would leave behind on the node that serves.

    Raise `CommandError` if that node is unknown, cannot be reached, or cannot finish the search.
    """
    if cluster.folder and StateDir(cluster.folder).nodes_file.exists():
        access = open_node_access(cluster.folder)
    else:
        access = NodeAccess(cluster.release.nodes if cluster.release else {})
    name = find_serving_node(cluster, access)
    unlisted = search_node(access, name, service)
    new = list_new_directories(cluster, service)
    unshared = access.call(name, list_unshared_directories, new) if new else []
    return SearchResult(name, unlisted, unshared)


def find_serving_node(cluster: RunningCluster, access: NodeAccess) -> str:
    """Return the active node, or the one to which `stop` has given the data."""
    stop = get_service_stop(cluster.release) if cluster.release else None
    if name := (stop and stop.node) or cluster.active_node:
        return name
    if cluster.nodes and all(node.has_fresh_status for node in cluster.nodes):
        raise CommandError("No node is active at the moment.")
    return ask_nodes_which_is_active(access)


def search_node(access: NodeAccess, name: str, service: Service) -> UnlistedData:
    """Send the search to a node as a program, and return its result."""
    lists = {"directories": service.directories, "local_directories": service.local_directories}
    with tempfile.TemporaryFile() as output, tempfile.TemporaryFile() as errors:
        exit_code = access.run(
            name,
            ["python3", "-I", "-", json.dumps(lists)],
            input=build_program(SEARCH_ENTRY_MODULE),
            stdout=output,
            stderr=errors,
            timeout=SEARCH_TIMEOUT_SECONDS,
        )
        if exit_code:
            raise CommandError(access.explain_failure(name, exit_code, errors))
        try:
            data: UnlistedData = from_json(UnlistedData, parse_json_object(read_last_line(output)))
        except PARSE_ERRORS as error:
            raise CommandError(f"{name} sent an answer that cannot be read.") from error
    if not data.is_complete and not data.places:
        raise CommandError(
            f"The search on {name} has run out of time. It skips `local_directories`, so list there"
            " the directories with many files that may stay behind."
        )
    return data
