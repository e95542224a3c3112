"""Warns if the shared disk hides what an installation has changed in a shared directory."""

from pathlib import Path

from agent.directories.conf import list_shared_directories
from agent.features.periodic_check import PeriodicCheck
from agent.util.node_warning import NodeWarning
from agent.util.paths import Paths
from agent.version.install.hidden_changes import (
    TAIL_SEPARATOR,
    HiddenChange,
    load_hidden_changes,
    read_file_state,
)

MAX_NAMED_FILES = 3
HIDDEN_FILES_REMEDY = (
    "make the same change on the active node, or publish a version that leaves these paths alone."
    " For a new file such as .keep, create its directory with mode 755 and the parent's owner and"
    " group"
)


def is_change_in_effect(change: HiddenChange) -> bool:
    """Return whether the visible file is as the setup script wants it."""
    state = read_file_state(Path(change.path), with_content=change.file_property == "content")
    value = state.get(change.file_property, "")
    # Agents up to 0.13.3 recorded no checksum of a large file's end.
    return change.wanted in (value, value.partition(TAIL_SEPARATOR)[0])


def find_hidden_files(paths: Paths) -> list[str]:
    """Return the files that the setup script has changed locally, and that differ on the disk.

    The shared directories must be mounted.
    """
    directories = list_shared_directories(paths.root)
    files = {
        change.path
        for change in load_hidden_changes(paths)
        if any(map(Path(change.path).is_relative_to, directories))
        and not is_change_in_effect(change)
    }
    return sorted(files)


def describe_hidden_files(files: list[str]) -> NodeWarning:
    """Return the warning that names the first few files."""
    names = ", ".join(repr(path)[1:-1] for path in files[:MAX_NAMED_FILES])
    if len(files) > MAX_NAMED_FILES:
        names += " and the other files that `journalctl -u setup.service` lists"
    message = f"the shared disk hides this version's changes to {names}"
    return NodeWarning("setup_changes_hidden", message, HIDDEN_FILES_REMEDY)


class HiddenFilesFeature(PeriodicCheck):
    """Compares the setup script's changes with the shared disk, which only the active node sees."""

    interval_seconds = 0

    def find_warnings(self) -> list[NodeWarning]:
        """Return a warning if the service does not get a change that the setup script has made."""
        files = find_hidden_files(self.paths) if self.paths.probe.exists() else []
        # A demotion during the comparison unmounts the directories.
        if files and self.paths.probe.exists():
            return [describe_hidden_files(files)]
        return []
