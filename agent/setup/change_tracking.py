"""Finds out what the setup script changes in the local copies of shared directories.

The directories are scanned before and after the script. The first scan is kept in a file, so that
the next attempt can still finish the comparison after a power cut. apt ends the comparison before
it runs dpkg and begins a new one afterwards, so changes by packages do not count.
"""

import contextlib
import json
import os
import time
from collections.abc import Iterator
from pathlib import Path

from agent.setup.hidden_changes import (
    FILE_PROPERTIES,
    FileState,
    HiddenChange,
    list_stored_directories,
    load_hidden_changes,
    read_file_state,
    save_hidden_changes,
)
from agent.setup.state import SetupPaths, read_version
from agent.util.files import read_optional_text, write_atomic

MAX_SCAN_SECONDS = 30
APT_HOOKS = """\
DPkg::Pre-Invoke { "/usr/bin/python3 /etc/bootstrap/setup.py before-dpkg || true"; };
DPkg::Post-Invoke { "/usr/bin/python3 /etc/bootstrap/setup.py after-dpkg || true"; };
"""

DirectoryScan = dict[str, FileState]


def walk_directory(directory: Path) -> Iterator[Path]:
    """Yield a directory and everything in it, without following links."""
    yield directory
    for parent, directory_names, file_names in os.walk(directory):
        yield from (Path(parent, name) for name in directory_names + file_names)


def scan_directory(directory: Path) -> DirectoryScan | None:
    """Return the state of each path in a directory, or None if that takes too long."""
    deadline = time.monotonic() + MAX_SCAN_SECONDS
    scan = {}
    for path in walk_directory(directory):
        if time.monotonic() > deadline:
            print(f"{directory} is too large to check for changes that the disk hides.", flush=True)
            return None
        scan[str(path)] = read_file_state(path)
    return scan


def update_changes(
    changes: list[HiddenChange], before: DirectoryScan, after: DirectoryScan, version: str
) -> list[HiddenChange]:
    """Return the known changes together with those between two scans, apart from undone ones."""
    by_key = {(change.path, change.file_property): change for change in changes}
    for path in before.keys() | after.keys():
        old_state = before.get(path, {})
        new_state = after.get(path, {})
        if old_state == new_state:
            continue
        for name in FILE_PROPERTIES:
            known = by_key.pop((path, name), None)
            original = known.original if known else old_state.get(name, "")
            wanted = new_state.get(name, "")
            if wanted != original:
                by_key[path, name] = HiddenChange(path, name, original, wanted, version)
    return list(by_key.values())


def begin_tracking(paths: SetupPaths) -> None:
    """Save the present state of the local copies, if there are any that are out of use."""
    end_tracking(paths)  # An earlier attempt may have been interrupted.
    if paths.probe.exists():
        return  # On the active node, the script changes the shared copies.
    scans = {str(path): scan_directory(path) for path in list_stored_directories(paths)}
    if scans:
        write_atomic(paths.directory_scans, json.dumps(scans), sync=True, mode=0o600)


def end_tracking(paths: SetupPaths) -> None:
    """Record the changes since `begin_tracking`, if that has saved a state."""
    scans: dict[str, DirectoryScan | None] = {}
    with contextlib.suppress(ValueError):
        scans = json.loads(read_optional_text(paths.directory_scans) or "{}")
    for directory in list_stored_directories(paths):
        before = scans.get(str(directory))
        if before and (after := scan_directory(directory)):
            known = load_hidden_changes(paths)
            save_hidden_changes(paths, update_changes(known, before, after, read_version(paths)))
    paths.directory_scans.unlink(missing_ok=True)


@contextlib.contextmanager
def track_changes(paths: SetupPaths) -> Iterator[dict[str, str]]:
    """Record the changes during the block. Yield the variables that the setup script needs."""
    begin_tracking(paths)
    variables = {}
    if paths.directory_scans.exists():
        write_atomic(paths.apt_hooks, APT_HOOKS)
        variables["APT_CONFIG"] = str(paths.apt_hooks)
    yield variables
    end_tracking(paths)


def report_changes_of_version(paths: SetupPaths) -> None:
    """Forget the changes that the installed version no longer makes, and log the others."""
    version = read_version(paths)
    changes = [change for change in load_hidden_changes(paths) if change.version == version]
    save_hidden_changes(paths, changes)
    for change in changes:
        print(f"The shared disk hides the new {change.file_property} of {change.path!a}.")
