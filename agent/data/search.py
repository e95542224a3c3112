"""Search a node for the places in which the service keeps files, and that no list covers.

This is the only such search. It takes its evidence from three sources:

1. The units and their packages name some places.
2. The local disk shows what belongs to the service's accounts, and what they have changed.
3. A running service shows its open files, and the volumes of its containers.
"""

import contextlib
import functools
import math
import os
import re
import stat
from collections.abc import Collection, Iterable
from pathlib import Path

from agent.data.activity import (
    ServiceProcess,
    is_ordinary_log,
    list_open_files,
    list_root_cgroups,
    list_service_processes,
)
from agent.data.local_disk import SCRATCH_NAME_PATTERN, STATE_PARENTS, LocalDisk, list_ancestors
from agent.data.mount_table import list_volumes, read_mount_table
from agent.data.profile import (
    GENERIC_USER_IDS,
    ServiceProfile,
    is_own_unit,
    read_installed_files,
)
from agent.data.unlisted import UnlistedData, UnlistedPlace, select_outermost_places
from agent.disk.directories_conf import read_directories_conf
from agent.disk.layout import find_path_problem
from agent.disk.listed_places import EVERYWHERE
from agent.disk.login_paths import find_hidden_login_path
from agent.disk.path_rules import DOCUMENT_ROOT, PLACEHOLDER_SUFFIXES

MAX_UNLISTED_PLACES = 50
PROGRAM_PARENTS = (*STATE_PARENTS, "/srv")
"""A directory in one of these is listed as a whole."""
COMMON_PARENTS = (*PROGRAM_PARENTS, "/home", "/mnt", "/opt", "/root", "/usr/local", "/var/opt")
"""Many programs use these, so none of them is proposed for the shared disk."""
ROOT_DATA_PATTERN = re.compile(r"/var/(mail|www)/|/(?!(etc|home|root|usr|var)/)")
"""Matches the paths at which the operating system and its operators do not write as root."""
PROBE_PAGES = (f"{DOCUMENT_ROOT}/probe.html", "/var/www/bootstrap/probe.html")
"""A node that serves has one of these. Importing `Paths` would make it a part of the installer."""
NAMED_VOLUME_PATTERN = re.compile(r"/var/lib/(containers/storage|docker)/volumes/[^/]+/_data")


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


class DataSearch:
    """One search. It changes nothing."""

    def __init__(
        self, root: Path, profile: ServiceProfile, lists: UnlistedData, seconds: float
    ) -> None:
        self.root = root
        self.profile = profile
        self.lists = lists
        listed = {*lists.directories, *lists.local_directories, *list_node_directories(root)}
        self.listed = listed
        self.disk = LocalDisk(root, {*listed, *profile.mount_points}, seconds)
        # The agent's pages are in the document root, which may be a link into the service's files.
        self.document_root = self.resolve(DOCUMENT_ROOT)
        self.code_directories = {*profile.code_directories, *list_ancestors(self.document_root)}
        # A directory that has code or a listed place inside is not judged as a whole.
        self.mixed = self.code_directories.union(COMMON_PARENTS, *map(list_ancestors, listed))
        self.since = math.inf
        self.earlier_use = (0.0, 0.0)  # A file from between these times counts as well.
        self.writer_ids = set(profile.writer_ids)
        self.may_root_write = False  # A unit starts as root, and nothing confines it.
        self.does_root_write = False  # Such a unit also stays root.
        self.evidence: dict[str, str] = {}

    @functools.cached_property
    def installed_files(self) -> Collection[str]:
        """The version's own files. An edit of one has a warning of its own."""
        return read_installed_files(self.root)

    def run(self, *, has_served: bool) -> UnlistedData:
        """Return the unlisted places. With `has_served`, what the service has done counts too."""
        if EVERYWHERE in self.lists.local_directories:
            return self.lists
        for path, evidence in self.profile.known_places.items():
            self.examine_known_place(path, evidence)
        if has_served:
            self.since = read_start_of_use(self.root)
            self.examine_processes(list(list_service_processes(self.root)))
        self.disk.walk(self.examine_entry)
        places = select_outermost_places(
            UnlistedPlace(path, evidence, self.can_be_shared(path))
            for path, evidence in self.evidence.items()
        )
        is_complete = not self.disk.is_overdue and len(places) <= MAX_UNLISTED_PLACES
        return self.lists._replace(places=places[:MAX_UNLISTED_PLACES], is_complete=is_complete)

    def resolve(self, path: str) -> str:
        """Return the path to which symlinks lead."""
        return os.path.realpath(self.disk.locate(path)).removeprefix(self.disk.prefix) or "/"

    def record(self, path: str, evidence: str) -> None:
        """Add a place, or its parent if its name could control a terminal or mark a command."""
        names = (name for name in list_ancestors(path) if name.isprintable() and "`" not in name)
        self.evidence.setdefault(next(names, "/"), evidence)

    def has_code(self, path: str) -> bool:
        """Return whether the shared disk would hide more than placeholders in a directory."""
        if path not in self.code_directories:
            return False
        return path in list_ancestors(self.document_root) or any(
            name.startswith((f"{path}/", f"/.{path}/")) and not name.endswith(PLACEHOLDER_SUFFIXES)
            for name in self.installed_files
        )

    def can_be_shared(self, path: str) -> bool:
        """Return whether `directories` would accept a place."""
        if self.has_code(path) or path in COMMON_PARENTS:
            return False
        is_refused = find_path_problem(Path(path)) or find_hidden_login_path(Path(path))
        return not is_refused and not self.disk.locate(path).is_file()

    def examine_known_place(self, name: str, evidence: str) -> None:
        """Record a place that a unit or a package names."""
        if self.disk.is_excluded(name) or self.disk.is_excluded(path := self.resolve(name)):
            return
        is_partly_listed = path in self.mixed and path not in self.code_directories
        if evidence == "declared" or (self.disk.locate(path).is_dir() and not is_partly_listed):
            self.record(path, evidence)

    def examine_processes(self, processes: Collection[ServiceProcess]) -> None:
        """Record volumes and open files, and learn under which accounts the service writes."""
        services = [unit for unit in self.profile.units if unit["Id"].endswith(".service")]
        confined = {unit["Id"] for unit in services if unit.get("ProtectSystem") == "strict"}
        root_units = [
            unit
            for unit in services
            if unit["Id"] not in confined and unit.get("User", "") in ("", "root", "nobody")
        ]
        has_cron_jobs = self.profile.has_unconfined_cron_jobs
        self.may_root_write = has_cron_jobs or bool(root_units)
        # A job has no process most of the time. A package's server may give up root at once.
        self.does_root_write = has_cron_jobs or any(map(is_own_unit, root_units))
        # Most servers prepare their start as root, which must not put an operator's files on them.
        has_started = any(map(self.disk.read_status, PROBE_PAGES))
        if has_started and any(map(confined.isdisjoint, list_root_cgroups(processes))):
            self.may_root_write = self.does_root_write = True
        for process in processes:
            if process.is_in_container:
                self.examine_volumes(process.pid)
                continue
            if process.user_id not in GENERIC_USER_IDS:
                self.writer_ids.add(process.user_id)
            for link, target in list_open_files(self.root, process.pid):
                with contextlib.suppress(OSError):  # The file is closed or deleted.
                    self.examine_open_file(link, target.removeprefix(self.disk.prefix))

    def examine_volumes(self, pid: str) -> None:
        """Record the directories that a container may write to."""
        for path in list_volumes(read_mount_table(self.root, pid), self.disk.mounts):
            if NAMED_VOLUME_PATTERN.fullmatch(path):
                # The lab keeps Podman's store in memory, so only the volume's own mount counts.
                is_listed = not self.listed.isdisjoint(list_ancestors(path))
                is_data = not is_listed and path not in self.disk.excluded
            else:
                is_data = not self.disk.is_excluded(path) and not self.has_code(path)
            if is_data and path != "/" and self.disk.locate(path).is_dir():
                self.record(path, "volume")

    def examine_open_file(self, link: Path, path: str) -> None:
        """Record the directory of a file that the service has open for writing."""
        ancestors = list_ancestors(path)
        exclusions = self.disk.excluded.intersection(ancestors)
        is_log = exclusions == {"/var/log"} - self.listed and len(ancestors) > 3
        if not ancestors or (exclusions and not is_log):
            return
        file = self.disk.locate(path)
        is_scratch = any(map(SCRATCH_NAME_PATTERN.fullmatch, path.split("/")))
        if is_scratch or not file.is_file() or not file.samefile(link):
            return
        if not exclusions or not is_ordinary_log(file):
            self.record_file(path, file.stat().st_uid)

    def examine_entry(self, path: str, entry: os.DirEntry[str]) -> bool:
        """Record a file or directory that looks like data. Return whether to search inside it."""
        if entry.is_dir(follow_symlinks=False):
            if self.is_unused_home(path):
                return False
            if evidence := self.judge_directory(path, entry.stat(follow_symlinks=False)):
                self.record(path, evidence)
            return path not in self.evidence or path in self.mixed
        if self.since < math.inf and entry.is_file(follow_symlinks=False):
            status = entry.stat(follow_symlinks=False)
            start, end = self.earlier_use
            is_from_use = status.st_mtime > self.since or start < status.st_mtime < end
            if is_from_use and self.is_written_by_service(path, status.st_uid):
                self.record_file(path, status.st_uid)
        return False

    def judge_directory(self, path: str, status: os.stat_result) -> str | None:
        """Return why a directory is for the service's data, even if it is still empty, or None."""
        is_owned = status.st_uid in self.profile.owner_ids
        is_open = status.st_mode & stat.S_IWOTH and path in self.profile.created_directories
        if not (is_owned or is_open) or path in self.mixed:
            return None
        if not self.profile.leftovers.isdisjoint(list_ancestors(path)):
            return None
        return "owned" if is_owned else "writable"

    def is_unused_home(self, path: str) -> bool:
        """Return whether a directory is the home of a login, with only what any login has."""
        if path not in self.profile.homes:
            return False
        return all(
            SCRATCH_NAME_PATTERN.fullmatch(entry.name)
            or self.disk.read_status(f"/etc/skel/{entry.name}")
            for entry in self.disk.locate(path).glob("*")
        )

    def is_written_by_service(self, path: str, user_id: int) -> bool:
        """Return whether a file that no installation has written is the service's work."""
        if user_id in GENERIC_USER_IDS:
            if not self.may_root_write or path.startswith(("/etc/", f"{self.document_root}/")):
                return False
            names = (name.removeprefix(".") for name in path.split("/")[:-1])
            is_written = (
                (self.does_root_write and ROOT_DATA_PATTERN.match(path) is not None)
                or not self.profile.names.isdisjoint(names)
                or not self.profile.mentioned_paths.isdisjoint(list_ancestors(path))
            )
        else:
            is_written = user_id in self.writer_ids
        return is_written and not path.endswith(".log") and path not in self.installed_files

    def record_file(self, path: str, user_id: int) -> None:
        """Record the whole data directory that a file is in."""
        directory, *parents = list_ancestors(path)[1:] or ["/"]
        for parent in () if directory in self.mixed else parents:
            if parent in self.mixed:
                break
            status = self.disk.read_status(parent)
            has_same_owner = status and status.st_uid == user_id and user_id not in GENERIC_USER_IDS
            if has_same_owner or parent.rpartition("/")[0] in PROGRAM_PARENTS:
                directory = parent
        self.record(directory, "written")
