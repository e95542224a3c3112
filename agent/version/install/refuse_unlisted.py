"""Refuses a version that would keep data in a place that neither of its two lists covers.

An installation must not fail because of what a serving version has written, or the node with the
only copy could never serve again. The agent reports such data instead. So a directory's owner
counts here only if an installation has created the directory, or has given it away.
"""

import contextlib
import json
import os
from collections.abc import Iterator
from pathlib import Path

from agent.data.local_disk import LocalDisk
from agent.data.profile import (
    CLUSTER_UNITS,
    PLACES_STATE_FILE,
    identify_creator,
    read_service_profile,
)
from agent.data.scope import SearchScope, describe_lists
from agent.data.search import search_installation
from agent.data.unlisted import UnlistedData, explain_unlisted_data
from agent.directories.conf import read_directories_conf
from agent.util.files import read_optional_text, write_atomic
from agent.util.json_codec import to_json
from agent.util.refusal import RefusalError
from agent.version.install.description import NodeService
from agent.version.install.state_files import load_state_file, save_state_file

REFUSED_PLACES_PATH = "etc/bootstrap/setup.unlisted"  # This is `Paths.refused_places`.
INSTALLER_SEARCH_SECONDS = 120
MAX_SNAPSHOT_DEPTH = 6
MAX_NAMED_PLACES = 3


def list_given_directories(root: Path) -> set[str]:
    """Return the local directories that belong to others than root."""
    found = set()

    def visit(path: str, entry: os.DirEntry[str]) -> bool:
        if entry.is_dir(follow_symlinks=False) and entry.stat(follow_symlinks=False).st_uid:
            found.add(path)
        return path.count("/") < MAX_SNAPSHOT_DEPTH

    # A snapshot without a deadline is complete, so no old directory can look new.
    LocalDisk(root, map(str, read_directories_conf(root).stale_local_copies)).walk(visit)
    return found


def has_had_service(root: Path) -> bool:
    """Return whether a node has had an earlier version, or a service that was set up by hand."""
    units = (read_optional_text(root / "etc/bootstrap/service") or "").split()
    earlier_files = read_optional_text(root / "etc/bootstrap/setup.before")
    return bool(earlier_files or set(units).difference(CLUSTER_UNITS, ["active.target"]))


def record_created_places(root: Path, *, keeps_snapshot: bool) -> set[str]:
    """Record the directories that are new since the snapshot, and return all recorded ones."""
    state = load_state_file(root, PLACES_STATE_FILE)
    existing = list_given_directories(root)
    created = {path: each for path, each in state.get("created", {}).items() if path in existing}
    if (seen := state.pop("seen", None)) is not None:
        created = dict.fromkeys(existing.difference(seen), identify_creator(root)) | created
    if keeps_snapshot:
        state["seen"] = sorted(existing)
    save_state_file(root, PLACES_STATE_FILE, state | {"created": created})
    return set(created)


@contextlib.contextmanager
def record_new_places(root: Path, service: NodeService) -> Iterator[None]:
    """Record the directories that the block creates, even if a power cut interrupts it."""
    (root / REFUSED_PLACES_PATH).unlink(missing_ok=True)
    state = load_state_file(root, PLACES_STATE_FILE)
    if not state and not has_had_service(root):
        # No version has written anything here, so all that the accounts own already counts too.
        state["seen"] = []
    listed = {*state.get("listed", ()), *service.directories, *service.local_directories}
    save_state_file(root, PLACES_STATE_FILE, state | {"listed": sorted(listed)})
    record_created_places(root, keeps_snapshot=True)
    try:
        yield
    finally:
        record_created_places(root, keeps_snapshot=False)


def find_known_unlisted_places(root: Path, service: NodeService) -> UnlistedData:
    """Return the unlisted places that the version has on every node, before it has ever run."""
    created = record_created_places(root, keeps_snapshot=True)
    lists = describe_lists(root, service.directories, service.local_directories)
    scope = SearchScope(root, read_service_profile(root), lists, INSTALLER_SEARCH_SECONDS)
    data = search_installation(scope)
    places = tuple(
        place
        for place in data.places
        if place.evidence in ("declared", "packaged") or place.path in created
    )
    return data._replace(places=places)


def refuse_unlisted_places(root: Path, service: NodeService) -> None:
    """Raise `RefusalError` if a known data directory is in neither list."""
    data = find_known_unlisted_places(root, service)
    if not data.places:
        return
    print("\n".join(explain_unlisted_data(data)))
    # The agent publishes only the beginning of a message, but all of this file.
    write_atomic(root / REFUSED_PLACES_PATH, json.dumps(to_json(data)))
    names = ", ".join(data.paths[:MAX_NAMED_PLACES])
    if len(data.places) > MAX_NAMED_PLACES:
        names += f" and {len(data.places) - MAX_NAMED_PLACES} more"
    message = f"neither `directories` nor `local_directories` lists {names}"
    raise RefusalError("directory_unlisted", message)
