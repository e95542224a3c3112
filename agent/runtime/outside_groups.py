"""Find the containers, scopes and transient services that run outside the service's cgroups.

Neither the kernel nor systemd records who has asked for such a group. So this module leaves out
each group with a sign of another owner. `is_escaping` in stop.sh has the same rules, except for
those that need a process's age or parent.
"""

import os
import re
from collections.abc import Collection, Iterator
from fnmatch import fnmatchcase
from pathlib import Path

from agent.util.files import read_optional_text
from agent.util.paths import Paths

UNWATCHED_SLICES = ("active.slice", "user.slice", "azure.slice")
"""These hold the service itself, logins, and Azure's agent with its extensions."""
FOREIGN_GROUP_NAMES = ("snap.*.hook.*", "Microsoft.*")
"""snapd runs these when it updates a snap, and old versions of Azure's agent for an extension."""
FOREIGN_PROGRAMS = (
    *("apt", "apt-get", "aptitude", "dpkg", "unattended-upgr", "needrestart"),
    "aardvark-dns",  # This is Podman's name server, which all containers of a node share.
)
UNMANAGED_CONTAINER_GROUPS = ("docker/*/", "libpod_parent/libpod-*/")
"""Docker and Podman create these groups if they are told not to ask systemd for a scope."""
CONTAINER_GROUP_PATTERN = re.compile(r"(^|/)(docker|libpod|crio|cri-containerd|nerdctl)[-_/]")
CLUSTER_UNIT_PATTERN = re.compile(r"\nDescription=Cluster( agent)?:")
CLOCK_TICK_SECONDS = 1 / os.sysconf("SC_CLK_TCK")


def name_group(group: str) -> str:
    """Return the name of a cgroup's unit. systemd prefixes a name such as io.service with `_`."""
    return group.rpartition("/")[2].removeprefix("_")


def list_existing_names(paths: Paths) -> set[str]:
    """Return the names of all transient units and containers, even of those without a process."""
    units = {path.name for path in paths.transient_units_dir.glob("*")}
    return units | set(map(name_group, list_unmanaged_containers(paths)))


def list_running_names(paths: Paths) -> set[str]:
    """Return the transient units and containers that run, or that may be waiting for a restart."""
    restarting = {
        path.name
        for path in paths.transient_units_dir.glob("*.service")
        if "\nRestart=" in (read_optional_text(path) or "")
    }
    return restarting | set(map(name_group, list_new_groups(paths, ())))


def identify_unit_file(paths: Paths, name: str) -> str:
    """Return a text that changes if a transient unit is replaced by another one of its name."""
    try:
        status = (paths.transient_units_dir / name).stat()
    except OSError:
        return ""
    return f"{status.st_ino} {status.st_mtime_ns}"


def list_unmanaged_containers(paths: Paths) -> list[str]:
    """Return the cgroups of the containers that have no unit."""
    found = (path for each in UNMANAGED_CONTAINER_GROUPS for path in paths.cgroup_root.glob(each))
    return [str(path.relative_to(paths.cgroup_root)) for path in found if path.is_dir()]


def list_new_groups(paths: Paths, old_names: Collection[str]) -> list[str]:
    """Return the cgroups of the transient units and containers that are not in `old_names`."""
    names = list_existing_names(paths).difference(old_names)
    if not names:
        return []
    groups = [*list_groups_in_slice(paths, paths.cgroup_root), *list_unmanaged_containers(paths)]
    # A service has no cgroup while it waits for a restart. Assume the default slice.
    for name in names.difference(map(name_group, groups)):
        text = read_optional_text(paths.transient_units_dir / name) or ""
        if "\nRestart=" in text and not re.search(r"\nSlice=(active|user|azure)[.-]", text):
            groups.append(f"system.slice/{name}")
    return sorted(group for group in groups if name_group(group) in names)


def list_groups_in_slice(paths: Paths, directory: Path) -> Iterator[str]:
    """Yield the cgroups of the scopes and services in a slice and in the slices below it."""
    for path in directory.glob("*.s*"):
        if path.suffix in (".scope", ".service"):
            yield str(path.relative_to(paths.cgroup_root))
        elif path.suffix == ".slice" and path.name not in UNWATCHED_SLICES:
            yield from list_groups_in_slice(paths, path)


def has_processes(paths: Paths, group: str) -> bool:
    """Return whether a process runs in a cgroup or below it."""
    return "populated 1" in (read_optional_text(paths.cgroup_root / group / "cgroup.events") or "")


def is_in_kill_list(paths: Paths, group: str) -> bool:
    """Return whether a cgroup is, or is below, one of those that belong to the service."""
    listed = {"active.slice", *(read_optional_text(paths.kill_list) or "").split()}
    names = map(name_group, group.split("/"))
    return any({name, re.sub(r"@.*\.", "@.", name)} & listed for name in names)


def has_other_owner(paths: Paths, group: str, began_at: float) -> bool:
    """Return whether anything shows that a new group is not from the start at `began_at`."""
    name = name_group(group)
    if any(fnmatchcase(name, pattern) for pattern in FOREIGN_GROUP_NAMES):
        return True
    unit_file = paths.transient_units_dir / name
    if any(unit_file.with_suffix(suffix).exists() for suffix in (".timer", ".path", ".socket")):
        return True
    if CLUSTER_UNIT_PATTERN.search(read_optional_text(unit_file) or ""):
        return True
    pids = (read_optional_text(paths.cgroup_root / group / "cgroup.procs") or "").split()
    return any(is_foreign_process(paths, pid, group, began_at) for pid in pids)


def is_foreign_process(paths: Paths, pid: str, group: str, began_at: float) -> bool:
    """Return whether a process is older than the start, or comes from outside the service."""

    def read(process: str, file_name: str) -> str:
        return (read_optional_text(Path(paths.root, "proc", process, file_name)) or "").strip()

    # A login or a cron job sets this ID, and each descendant inherits it.
    if read(pid, "loginuid") not in ("", read("1", "loginuid")):
        return True
    if read(pid, "comm") in FOREIGN_PROGRAMS and not CONTAINER_GROUP_PATTERN.search(group):
        return True
    fields = read(pid, "stat").rpartition(")")[2].split()
    if not fields:
        return False  # The process has ended.
    parent, start_ticks = fields[1], int(fields[19])
    if (start_ticks + 1) * CLOCK_TICK_SECONDS < began_at:
        return True
    # `systemd-run --scope` and `snap run` move themselves, so their parent shows who has run them.
    if parent == "1" or not name_group(group).startswith(("run-", "snap.")):
        return False
    _, is_known, parent_group = read(parent, "cgroup").rpartition("0::/")
    return bool(is_known) and parent_group != group and not is_in_kill_list(paths, parent_group)
