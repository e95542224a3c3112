"""Finds out which files the setup script changes in the local copies of shared directories.

The service uses the copies on the shared disk, so it never sees such a change. To find the changes,
a snapshot of the files' checksums, owners and modes is compared with one from before the script.
That one is kept in a file, so that the next attempt can finish the comparison after a power cut.
"""

import contextlib
import functools
import json
import os
import time
from collections.abc import Iterator
from pathlib import Path

from agent.directories.conf import list_shared_directories
from agent.util.account_names import name_owner
from agent.util.files import read_optional_text, write_atomic
from agent.version.install.hidden_changes import (
    FILE_PROPERTIES,
    FileState,
    HiddenChange,
    load_hidden_changes,
    read_file_state,
    save_hidden_changes,
)
from agent.version.install.setup_state import SetupPaths, read_version

MAX_SNAPSHOT_SECONDS = 30
APT_HOOKS = """\
DPkg::Pre-Invoke { "/usr/bin/python3 /etc/bootstrap/setup.py before-dpkg || true"; };
DPkg::Post-Invoke { "/usr/bin/python3 /etc/bootstrap/setup.py after-dpkg || true"; };
"""

Snapshot = dict[str, FileState]
"""The state of each path in a directory."""


def walk_directory(directory: Path) -> Iterator[Path]:
    """Yield a directory and everything in it, without following links."""
    yield directory
    for parent, directory_names, file_names in os.walk(directory):
        yield from (Path(parent, name) for name in directory_names + file_names)


def take_snapshot(directory: Path) -> Snapshot | None:
    """Return the checksum, owner and mode of each path in a directory, or None on a timeout.

    Two snapshots show which local files a setup script has changed, although the shared disk will
    be mounted over them. That only leads to a warning, so a large directory can be skipped.
    """
    deadline = time.monotonic() + MAX_SNAPSHOT_SECONDS
    snapshot = {}
    get_names = functools.cache(name_owner)
    for path in walk_directory(directory):
        if time.monotonic() > deadline:
            print(f"{directory} is too large to check for changes that the disk hides.", flush=True)
            return None
        state = snapshot[str(path)] = read_file_state(path)
        if state:
            state["owner_name"] = ":".join(get_names(*map(int, state["owner"].split(":"))))
    return snapshot


def add_snapshot_differences(
    earlier_changes: list[HiddenChange], before: Snapshot, after: Snapshot, version: str
) -> list[HiddenChange]:
    """Extend the list of a setup script's file changes by the differences between two snapshots.

    The changes are hidden once the shared disk is mounted over the files. `version` is the version
    of the service that the script installs. Content, owner and mode each count as one change, which
    leaves the list when the property is back at its original value.
    """
    changes = {(change.path, change.file_property): change for change in earlier_changes}
    for path in before.keys() | after.keys():
        old_state = before.get(path, {})
        new_state = after.get(path, {})
        if old_state == new_state:
            continue
        for name in FILE_PROPERTIES:
            earlier = changes.pop((path, name), None)
            # The installer gives accounts new IDs, which leaves each file with the same owner.
            has_same_owner = old_state.get("owner_name", "") == new_state.get("owner_name")
            if name == "owner" and has_same_owner and not earlier:
                continue
            original_value = earlier.original if earlier else old_state.get(name, "")
            new_value = new_state.get(name, "")
            if new_value != original_value:
                changes[path, name] = HiddenChange(path, name, original_value, new_value, version)
    return list(changes.values())


def save_snapshots(paths: SetupPaths) -> None:
    """Save the state of the files in the shared directories, to compare it after the setup script.

    On a passive node the shared disk is not mounted, so the script changes local files that the
    service will never see. The comparison lets the agent warn the operator of that.
    """
    # Use the snapshots of an interrupted attempt, if there are any, before they are overwritten.
    record_changes_since_snapshots(paths)
    # The directories show the service's live data until a node has finished its handover.
    if os.path.ismount(paths.shared_disk):
        return
    snapshots = {str(path): take_snapshot(path) for path in list_shared_directories(paths.root)}
    if snapshots:
        write_atomic(paths.snapshots, json.dumps(snapshots), sync=True, mode=0o600)


def record_changes_since_snapshots(paths: SetupPaths) -> None:
    """Compare each shared directory with its saved snapshot, and then delete the snapshots.

    The files that differ were changed by the setup script. They are recorded, so that the agent can
    warn the operator that the shared disk hides these changes once it is mounted over them.
    """
    snapshots: dict[str, Snapshot | None] = {}
    with contextlib.suppress(ValueError):  # A damaged file counts as empty.
        snapshots = json.loads(read_optional_text(paths.snapshots) or "{}")
    version = read_version(paths)
    for directory in list_shared_directories(paths.root):
        before = snapshots.get(str(directory))
        if before and (after := take_snapshot(directory)):
            changes = add_snapshot_differences(load_hidden_changes(paths), before, after, version)
            save_hidden_changes(paths, changes)
    paths.snapshots.unlink(missing_ok=True)


def write_apt_hooks(paths: SetupPaths) -> dict[str, str]:
    """Return environment variables that keep the changes of packages out of the comparison.

    With them, apt compares the snapshots before it runs dpkg, and takes new ones afterwards.
    """
    if not paths.snapshots.exists():
        return {}
    write_atomic(paths.apt_hooks, APT_HOOKS)
    return {"APT_CONFIG": str(paths.apt_hooks)}


def report_hidden_changes(paths: SetupPaths) -> None:
    """Log the files that this version's script has changed, and forget those of other versions."""
    version = read_version(paths)
    changes = [change for change in load_hidden_changes(paths) if change.version == version]
    save_hidden_changes(paths, changes)
    for change in changes:
        print(f"The shared disk hides the new {change.file_property} of {change.path!a}.")
