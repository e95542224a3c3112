"""Check whether this node could mount the shared directories, and what else an operator must know.

A promotion and the regular check of a passive node both use `find_mount_obstacles`.
"""

from collections.abc import Collection, Iterable, Iterator
from pathlib import Path

from agent.directories.conf import read_directories_conf
from agent.directories.directory_state import (
    DataDirectory,
    DirectoryState,
    list_stray_files,
    read_data_directories,
    select_shared_paths,
)
from agent.directories.layout import (
    DISK_COMMAND,
    SHARED_COPIES_DIR,
    SHARED_COPIES_NAME,
    encode_directory_name,
    get_shared_copy_path,
    validate_directory,
)
from agent.directories.mounts import shows_empty_tmpfs, shows_shared_copy
from agent.directories.new_directories import describe_new_directory, is_surveyed
from agent.directories.owners import find_owner_mismatches, read_file_owners
from agent.directories.path_rules import MOUNT_POINT
from agent.disk.device import (
    DISK_RUNTIME_DIR,
    is_active_with_disk,
    is_disk_directory,
    list_disk_directory,
)
from agent.disk.findings import DiskFinding, PromotionFailure
from agent.disk.processes import find_users_of_hidden_files
from agent.disk.service_units import DISK_UNIT_NAME, query_units
from agent.disk.unmount import find_leftover_mount
from agent.util.process_scan import describe_processes
from agent.util.refusal import RefusalError

# The agent creates this file once it has seen any node of the cluster run a service.
SERVICE_HAS_RUN_PATH = Path("/etc/bootstrap/service-has-run")
SETUP_CHECKSUMS_PATH = Path("/etc/bootstrap/setup.sha256")
JOINED_PATH = Path("/etc/bootstrap/joined")  # The machine existed before it became a node.


def is_service_new() -> bool:
    """Return whether it is certain that the service has never run, and so has no data to lose."""
    # A service that was installed by hand, or before the machine joined, may have run unobserved.
    if SERVICE_HAS_RUN_PATH.exists() or JOINED_PATH.exists() or not SETUP_CHECKSUMS_PATH.exists():
        return False
    names = list_disk_directory("") - {"lost+found", SHARED_COPIES_NAME}
    return all(name.startswith((".owners", ".groups")) for name in names)


def may_copy_at_promotion(directory: DataDirectory) -> bool:
    """Return whether this node may copy a local directory to the shared disk at its promotion.

    That is safe only if no other node can have newer data in its own copy of the directory.
    """
    if directory.state == DirectoryState.MOVING_ON_THIS_NODE:
        return True  # An operator has begun the copy here, and it was interrupted.
    if directory.state == DirectoryState.MOVING_ON_OTHER_NODE or not directory.path.is_dir():
        return False
    return directory.state == DirectoryState.INITIAL_COPY_ALLOWED or is_service_new()


def list_new_directories(directories: Iterable[DataDirectory]) -> list[Path]:
    """Return the directories that this node may share only if no other node has files in them."""
    unshared = [
        directory
        for directory in directories
        if directory.is_configured_here and directory.path.is_dir()
        if not directory.is_shared_or_moving and not directory.is_local_copy_stale
    ]
    return [
        directory.path
        for directory in unshared
        if is_surveyed(directory.path) and not may_copy_at_promotion(directory)
    ]


def describe_unfinished_move(directory: DataDirectory) -> DiskFinding:
    """Return the warning for a directory whose move onto or off the shared disk is unfinished."""
    node = directory.moving_node
    return DiskFinding(
        "disk_copy_unfinished",
        f"{directory.path} is being moved onto or off the shared disk, and only {node} has its"
        " data",
        f"If disk.py was interrupted on {node}, run it there again",
        PromotionFailure.CERTAIN,
    )


def describe_stale_local_copy(directory: DataDirectory) -> DiskFinding | None:
    """Return a warning if this node is known to have stale data in a directory, or else None.

    The caller has found that the shared disk has no copy of the directory to use instead.
    """
    if directory.state == DirectoryState.MOVING_ON_OTHER_NODE:
        return describe_unfinished_move(directory)
    if not directory.is_local_copy_stale:
        return None
    path = directory.path
    if directory.state == DirectoryState.COPIED_BACK:
        # `status` would offer to run a command in backticks on this node, which is the wrong one.
        undo = f'To undo `copy-back`, run "{DISK_COMMAND} copy {path}" on the node where that ran'
    else:
        undo = f"If {get_shared_copy_path(path)} was moved by mistake, move it back"
    return DiskFinding(
        "disk_directory_gone",
        f"{path} is no longer on the shared disk, and the node's local copy is stale",
        f"{undo}. If the service may run with the stale copy, run `{DISK_COMMAND} unbind {path}`",
        PromotionFailure.CERTAIN,
    )


def describe_missing_shared_copy(path: Path, directories: Collection[DataDirectory]) -> DiskFinding:
    """Return the warning that this node must mount `path`, which is not on the shared disk yet.

    The suggested command also names the other missing `directories`, so that one run adds them all.
    """
    missing = {str(path)}
    for other in directories:
        was_added = other.state in (DirectoryState.SHARED, DirectoryState.INITIAL_COPY_ALLOWED)
        if other.is_configured_here and not was_added:
            missing.add(str(other.path))
    return DiskFinding(
        "disk_directory_missing",
        f"{path} is not on the shared disk yet, and the node's local copy may be stale",
        f"Run `active-passive shell active -- {DISK_COMMAND} add {' '.join(sorted(missing))}`. If"
        f" the data is already in {MOUNT_POINT}, use `adopt` instead. If the directory was a"
        " mistake, use `unbind` (see docs/disk.md)",
        PromotionFailure.CERTAIN,
    )


def describe_broken_shared_copy(directory: Path) -> DiskFinding | None:
    """Return a warning if a directory's copy on the shared disk is a broken symlink or a file."""
    shared_copy = get_shared_copy_path(directory)
    if is_disk_directory(f"{SHARED_COPIES_NAME}/{shared_copy.name}"):
        return None
    return DiskFinding(
        "disk_entry_broken",
        f"Cannot mount {directory}, because {shared_copy} does not point to a directory on the"
        " shared disk",
        "If you moved the data after `adopt`, move the data back",
        PromotionFailure.CERTAIN,
    )


def find_mount_obstacles(
    directories: Collection[DataDirectory], new: Collection[Path]
) -> Iterator[DiskFinding]:
    """Yield the reasons why this node could not mount the service's directories at a promotion.

    Each required directory needs a valid path, and either an intact copy on the shared disk or
    local data that this node may safely copy there. `new` is from `list_new_directories`.
    """
    required = [directory for directory in directories if directory.is_required]
    for directory in required:
        try:
            validate_directory(directory.path, [other.path for other in required])
        except RefusalError as refusal:
            message = f"The node cannot mount {directory.path}"
            yield DiskFinding("disk_path_invalid", message, str(refusal), PromotionFailure.CERTAIN)
            continue
        if directory.state == DirectoryState.SHARED:
            if broken_copy := describe_broken_shared_copy(directory.path):
                yield broken_copy
        elif directory.path in new:
            if obstacle := describe_new_directory(directory.path):
                yield obstacle
        elif not may_copy_at_promotion(directory):
            stale_copy = describe_stale_local_copy(directory)
            yield stale_copy or describe_missing_shared_copy(directory.path, required)


def describe_unmounted_directory(directory: Path) -> DiskFinding:
    """Return the warning that the active node has not mounted a directory from the shared disk."""
    mount_command = f"`{DISK_COMMAND} mount-directories`"
    if shows_empty_tmpfs(directory):
        # The tmpfs is read-only. `find_exposed_local_copies` warns of writes before it was there.
        remedy = f"Run {mount_command}"
    else:
        remedy = (
            f"Stop the service. If it has not run since the copy was made, run {mount_command}."
            f" Otherwise the copy is stale, so move {get_shared_copy_path(directory)} away and run"
            f" `{DISK_COMMAND} copy {directory}`"
        )
    return DiskFinding(
        "disk_directory_unmounted",
        f"{directory} was copied to the shared disk, but the active node has not mounted the copy",
        remedy,
        PromotionFailure.NONE,
    )


def get_exposure_notice_path(directory: Path) -> Path:
    """Return the flag which says that the service has run with a directory's stale local copy."""
    return DISK_RUNTIME_DIR / f"was-exposed-{encode_directory_name(directory)}"


def find_exposed_local_copies() -> Iterator[DiskFinding]:
    """Yield a warning for each local copy that may have received writes of the service."""
    for directory in sorted(read_directories_conf().stale_local_copies):
        notice = get_exposure_notice_path(directory)
        if notice.exists():
            yield DiskFinding(
                "disk_local_copy_exposed",
                f"{directory} was unmounted while the node was active, so what the service wrote"
                " meanwhile is only in the node's local copy",
                "To recover such files, see docs/disk.md#the-directory-on-a-passive-node. Then run"
                f" `rm {notice}`",
                PromotionFailure.NONE,
            )


def find_stale_copies_in_use(*, is_active: bool) -> Iterator[DiskFinding]:
    """Yield a warning for each directory whose stale local files some process still uses.

    Once a directory has moved to the shared disk, a mount hides its local files. But a process that
    had opened them before keeps reading and writing them.
    """
    conf = read_directories_conf()
    # On a passive node, the service's dependencies do no harm, because a promotion restarts them.
    harmless_units = frozenset() if is_active else conf.dependency_units
    for directory in sorted(conf.stale_local_copies):
        is_hidden = shows_shared_copy(directory) or shows_empty_tmpfs(directory)
        if not is_hidden:
            continue
        users = find_users_of_hidden_files(directory)
        users = {process for process in users if process.unit not in harmless_units}
        if users:
            yield DiskFinding(
                "disk_local_copy_in_use",
                f"The node's stale copy of {directory} is in use by {describe_processes(users)}",
                "Restart these processes, so that they no longer read or write the wrong copy",
                PromotionFailure.NONE,
            )


def read_disk_unit_state() -> str:
    """Return the ActiveState of active-disk.service, or "" if systemd does not know the unit."""
    properties = query_units([DISK_UNIT_NAME], "ActiveState").get(DISK_UNIT_NAME, {})
    return properties.get("ActiveState", "")


def find_mounts_not_matching_role(shared_directories: Collection[Path]) -> list[DiskFinding]:
    """Return warnings about mounts that do not match this node's role.

    The active node, on which the shared disk's systemd unit runs, must have all shared directories
    mounted. A passive node must have none. On neither may a process use stale local files.
    """
    unit_state = read_disk_unit_state()
    findings: list[DiskFinding] = []
    if unit_state == "active":
        for directory in shared_directories:
            if not shows_shared_copy(directory):
                findings.append(describe_unmounted_directory(directory))
        findings += find_stale_copies_in_use(is_active=True)
    elif unit_state in ("inactive", "failed"):
        if leftover_mount := find_leftover_mount():
            findings.append(leftover_mount)
        else:
            findings += find_stale_copies_in_use(is_active=False)
    # If the role has changed during this check, the mounts were seen halfway through the change.
    return findings if read_disk_unit_state() == unit_state else []


def describe_stray_file(name: str) -> DiskFinding:
    """Return the warning about a file that somebody has put among the cluster's directories."""
    printable_name = name.encode(errors="replace").decode()
    return DiskFinding(
        "disk_unknown_name",
        f"{SHARED_COPIES_DIR}/{printable_name} was not created by the cluster, and is ignored",
        f"Delete it, or move it to another place in {MOUNT_POINT}",
        PromotionFailure.NONE,
    )


def list_disk_findings() -> list[DiskFinding]:
    """Run all checks of the shared disk on this node, and return the problems that they find."""
    directories = read_data_directories()
    findings = list(find_mount_obstacles(directories, list_new_directories(directories)))
    findings += find_owner_mismatches(read_file_owners())
    findings += find_exposed_local_copies()
    if is_active_with_disk():
        for directory in directories:
            if directory.state == DirectoryState.MOVING_ON_THIS_NODE:
                findings.append(describe_unfinished_move(directory))
        findings += map(describe_stray_file, list_stray_files())
        # The findings so far cannot make a promotion fail, because this node is already active.
        findings = [finding._replace(failure=PromotionFailure.NONE) for finding in findings]
    # This check looks up the node's role itself, and rates its findings accordingly.
    return findings + find_mounts_not_matching_role(select_shared_paths(directories))
