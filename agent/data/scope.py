"""What a search for unlisted data knows about a node's paths before it looks for evidence."""

import contextlib
import functools
import math
import os
from collections.abc import Collection, Iterable
from pathlib import Path

from agent.data.activity import is_ordinary_log
from agent.data.local_disk import SCRATCH_NAME_PATTERN, STATE_PARENTS, LocalDisk, list_ancestors
from agent.data.profile import GENERIC_USER_IDS, ServiceProfile, read_installed_files
from agent.data.unlisted import UnlistedData
from agent.directories.conf import read_directories_conf
from agent.directories.layout import find_path_problem
from agent.directories.login_paths import find_hidden_login_path
from agent.directories.path_rules import DOCUMENT_ROOT, PLACEHOLDER_SUFFIXES

PROGRAM_PARENTS = (*STATE_PARENTS, "/srv")
"""A directory in one of these is listed as a whole."""
COMMON_PARENTS = (*PROGRAM_PARENTS, "/home", "/mnt", "/opt", "/root", "/usr/local", "/var/opt")
"""Many programs use these, so none of them is proposed for the shared disk."""


def read_start_of_use(root: Path) -> float:
    """Return the time after which a change of a file is not the installation's work."""
    for name in ("etc/bootstrap/setup.done", "run/bootstrap/starts"):
        with contextlib.suppress(OSError):
            return (root / name).stat().st_mtime
    return math.inf


def list_node_directories(root: Path) -> set[str]:
    """Return the directories that a node mounts from the shared disk, whichever version it has."""
    conf = read_directories_conf(root)
    return set(map(str, conf.directories | conf.stale_local_copies))


def describe_lists(
    root: Path, directories: Iterable[str], local_directories: Iterable[str]
) -> UnlistedData:
    """Return a result for two lists that has no places yet."""
    disk_link = root / "etc/systemd/system/active.target.wants/active-disk.service"
    return UnlistedData((), tuple(directories), tuple(local_directories), disk_link.is_symlink())


class SearchScope:
    """Answers which paths one search covers, and which directory stands for a file."""

    def __init__(
        self, root: Path, profile: ServiceProfile, lists: UnlistedData, seconds: float
    ) -> None:
        self.root = root
        self.profile = profile
        self.lists = lists
        self.listed = {*lists.directories, *lists.local_directories, *list_node_directories(root)}
        skipped = {*self.listed, *profile.mount_points, *profile.places_without_entry}
        self.disk = LocalDisk(root, skipped, seconds)
        # The agent's pages are in the document root, which may be a link into the service's files.
        self.document_root = self.resolve(DOCUMENT_ROOT)
        self.code_directories = {*profile.code_directories, *list_ancestors(self.document_root)}
        # A directory that has code or a listed place inside is judged by its parts.
        self.divided = self.code_directories.union(
            COMMON_PARENTS, *map(list_ancestors, self.listed)
        )

    @functools.cached_property
    def installed_files(self) -> Collection[str]:
        """The version's own files. An edit of one has a warning of its own."""
        return read_installed_files(self.root)

    def find_data_directory(self, path: str, user_id: int) -> str:
        """Return the whole data directory that a file of a user is in."""
        directory, *parents = list_ancestors(path)[1:] or ["/"]
        for parent in () if directory in self.divided else parents:
            if parent in self.divided:
                break
            status = self.disk.read_status(parent)
            has_same_owner = status and status.st_uid == user_id and user_id not in GENERIC_USER_IDS
            if has_same_owner or parent.rpartition("/")[0] in PROGRAM_PARENTS:
                directory = parent
        return directory

    def resolve(self, path: str) -> str:
        """Return the path to which symlinks lead."""
        return os.path.realpath(self.disk.locate(path)).removeprefix(self.disk.prefix) or "/"

    def is_on_unlisted_disk(self, path: str) -> bool:
        """Return whether a path is neither listed nor on a share, even if it needs no entry."""
        elsewhere = {*self.listed, *self.profile.mount_points, *self.disk.foreign_mounts}
        return elsewhere.isdisjoint(list_ancestors(path))

    def is_unlisted_file(self, path: str) -> bool:
        """Return whether a file needs an entry and has none. A binary log needs one."""
        ancestors = list_ancestors(path)
        exclusions = self.disk.excluded.intersection(ancestors)
        is_log = exclusions == {"/var/log"} - self.listed and len(ancestors) > 3
        if not ancestors or (exclusions and not is_log):
            return False
        file = self.disk.locate(path)
        if any(map(SCRATCH_NAME_PATTERN.fullmatch, path.split("/"))) or not file.is_file():
            return False
        return not exclusions or not is_ordinary_log(file)

    def is_unused_home(self, path: str) -> bool:
        """Return whether a directory is the home of a login, with only what any login has."""
        if path not in self.profile.homes:
            return False
        return all(
            SCRATCH_NAME_PATTERN.fullmatch(entry.name)
            or self.disk.read_status(f"/etc/skel/{entry.name}")
            for entry in self.disk.locate(path).glob("*")
        )

    def has_code(self, path: str) -> bool:
        """Return whether the shared disk would hide more than placeholders in a directory."""
        if path not in self.code_directories:
            return False
        return path in list_ancestors(self.document_root) or any(
            name.startswith((f"{path}/", f"/.{path}/")) and not name.endswith(PLACEHOLDER_SUFFIXES)
            for name in self.installed_files
        )

    def can_be_shared(self, path: str) -> bool:
        """Return whether `directories` would accept a place, and would hide no code or share."""
        if self.has_code(path) or path in COMMON_PARENTS:
            return False
        hidden = (*self.profile.programs, *self.profile.mount_points, *self.disk.foreign_mounts)
        if any(name.startswith(f"{path}/") for name in hidden):
            return False
        is_refused = find_path_problem(Path(path)) or find_hidden_login_path(Path(path))
        return not is_refused and not self.disk.locate(path).is_file()
