"""Read directories.conf, in which a node lists the directories that it mounts from the shared disk.

The file is a systemd drop-in for active-disk.service, and only disk.py writes it.
"""

from pathlib import Path
from typing import NamedTuple

DIRECTORIES_CONF_PATH = Path("/etc/systemd/system/active-disk.service.d/directories.conf")
DIRECTORY_SETTING = "X-Directory="  # systemd ignores settings that begin with X-.
STALE_LOCAL_COPY_SETTING = "X-Stored="
DEPENDENCY_SETTING = "Before="


class DirectoriesConf(NamedTuple):
    """The content of a node's directories.conf."""

    directories: frozenset[Path]
    """The service does not start unless these directories are mounted from the shared disk."""
    stale_local_copies: frozenset[Path]
    """The directories that this node has seen on the shared disk, so its own copies are stale."""
    dependency_units: frozenset[str]
    """The units that the service depends on. They start only after the directories are mounted."""


def read_directories_conf(root: str | Path = "/") -> DirectoriesConf:
    """Return which directories this node mounts from the shared disk. A missing file lists none."""
    try:
        text = Path(root, DIRECTORIES_CONF_PATH.relative_to("/")).read_text(encoding="utf-8")
    except FileNotFoundError:
        text = ""

    def list_values(setting: str) -> list[str]:
        lines = text.splitlines()
        return [line.removeprefix(setting) for line in lines if line.startswith(setting)]

    return DirectoriesConf(
        directories=frozenset(map(Path, list_values(DIRECTORY_SETTING))),
        stale_local_copies=frozenset(map(Path, list_values(STALE_LOCAL_COPY_SETTING))),
        dependency_units=frozenset(list_values(DEPENDENCY_SETTING)),
    )


def list_shared_directories(root: str) -> list[Path]:
    """Return the directories whose data is already on the shared disk, as paths below `root`."""
    directories = read_directories_conf(root).stale_local_copies
    return [Path(root, directory.relative_to("/")) for directory in sorted(directories)]
