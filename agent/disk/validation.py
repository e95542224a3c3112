"""Check whether this node could mount the shared directories, and what else an operator must know.

A promotion and the regular check of a passive node both use `find_mount_obstacles`.
"""

from collections.abc import Iterator
from pathlib import Path

from agent.disk.covers import is_covered
from agent.disk.declarations import (
    DISK_COMMAND,
    STORE_NAME,
    RefusalError,
    read_declarations,
    validate_directory,
)
from agent.disk.device import (
    is_disk_directory,
    is_disk_taken,
    list_disk_directory,
)
from agent.disk.findings import DiskFinding, PromotionFailure
from agent.disk.holders import describe_holders, find_hidden_copy_holders
from agent.disk.mounts import is_bound
from agent.disk.owners import find_owner_mismatches, read_file_owners
from agent.disk.path_rules import MOUNT_POINT
from agent.disk.service_units import DISK_UNIT_NAME, query_units
from agent.disk.store import (
    STORE_DIR,
    Store,
    get_stored_path,
    list_mistaken_declarations,
    read_store,
)
from agent.disk.unmount import find_remaining_use

# The agent creates this file once it has seen any node of the cluster run a service.
SERVICE_HAS_RUN_PATH = Path("/etc/bootstrap/service-has-run")
SETUP_CHECKSUMS_PATH = Path("/etc/bootstrap/setup.sha256")
JOINED_PATH = Path("/etc/bootstrap/joined")  # The machine existed before it became a node.


def is_service_new() -> bool:
    """Return whether it is certain that the service has never run, and so has no data to lose."""
    # A service that was installed by hand, or before the machine joined, may have run unobserved.
    if SERVICE_HAS_RUN_PATH.exists() or JOINED_PATH.exists() or not SETUP_CHECKSUMS_PATH.exists():
        return False
    names = list_disk_directory("") - {"lost+found", STORE_NAME}
    return all(name.startswith((".owners", ".groups")) for name in names)


def list_needed_directories(store: Store) -> set[Path]:
    """Return the directories without which this node must not start the service."""
    declared = read_declarations().directories - list_mistaken_declarations(store)
    return {*declared, *store.directories, *store.claims}


def describe_unfinished_move(directory: Path, node: str) -> DiskFinding:
    """Return the finding that only one node has the current data of a directory."""
    return DiskFinding(
        "disk_copy_unfinished",
        f"{directory} is being moved onto or off the shared disk, and only {node} has its data",
        f"If `disk.py copy` or `disk.py copy-back` was interrupted on {node}, run it there again",
        PromotionFailure.CERTAIN,
    )


def find_fill_obstacle(directory: Path, store: Store) -> DiskFinding | None:
    """Return why this node must not copy its local directory to the disk by itself, or None."""
    if store.is_claimed_here(directory):
        return None
    if directory in store.claims:
        return describe_unfinished_move(directory, store.claims[directory])
    if directory.is_dir() and (directory in store.fill_permits or is_service_new()):
        return None
    if directory in read_declarations().stored:
        undo = f"If {get_stored_path(directory)} was moved by mistake, move it back"
        if directory in store.copied_back:
            undo = f"To undo `copy-back`, run `{DISK_COMMAND} copy {directory}` where that ran"
        return DiskFinding(
            "disk_directory_gone",
            f"{directory} is no longer on the shared disk, and the node's local copy is stale",
            f"{undo}. If the service may run with the stale copy, run"
            f" `{DISK_COMMAND} unbind {directory}` on the node",
            PromotionFailure.CERTAIN,
        )
    missing = {directory, *read_declarations().directories - store.directories - store.fill_permits}
    return DiskFinding(
        "disk_directory_missing",
        f"{directory} is not on the shared disk yet, and the node's local copy may be stale",
        f"Run `{DISK_COMMAND} add {' '.join(sorted(map(str, missing)))}` on the active node. If the"
        f" data is already in {MOUNT_POINT}, use `adopt` instead. If the directory was a mistake,"
        " use `unbind` (see docs/disk.md)",
        PromotionFailure.CERTAIN,
    )


def find_mount_obstacles(store: Store) -> Iterator[DiskFinding]:
    """Yield the reasons why this node could not mount all the directories that it needs."""
    directories = list_needed_directories(store)
    for directory in sorted(directories):
        try:
            validate_directory(directory, directories)
        except RefusalError as refusal:
            message = f"The node cannot mount {directory}"
            yield DiskFinding("disk_path_invalid", message, str(refusal), PromotionFailure.CERTAIN)
            continue
        stored_path = get_stored_path(directory)
        if directory not in store.directories:
            if obstacle := find_fill_obstacle(directory, store):
                yield obstacle
        elif not is_disk_directory(f"{STORE_NAME}/{stored_path.name}"):
            yield DiskFinding(
                "disk_entry_broken",
                f"Cannot mount {directory}, because {stored_path} does not point to a directory on"
                " the shared disk",
                "If you moved the data after `disk.py adopt`, move the data back",
                PromotionFailure.CERTAIN,
            )


def describe_unmounted_directory(directory: Path) -> DiskFinding:
    """Return the finding that the active node has not mounted a directory's copy on the disk."""
    mount_command = f"`{DISK_COMMAND} mount-directories`"
    remedy = f"Run {mount_command}"
    if not is_covered(directory):
        remedy = (
            f"Stop the service. If it has not run since the copy was made, run {mount_command}."
            f" Otherwise the copy is stale, so move {get_stored_path(directory)} away and run"
            f" `{DISK_COMMAND} copy {directory}`"
        )
    return DiskFinding(
        "disk_directory_unmounted",
        f"{directory} was copied to the shared disk, but the active node has not mounted the copy",
        remedy,
        PromotionFailure.NONE,
    )


def find_hidden_copy_use(*, is_active: bool) -> Iterator[DiskFinding]:
    """Yield a finding for each local copy that a process still holds."""
    declarations = read_declarations()
    # A promotion restarts the dependencies.
    harmless_units = frozenset() if is_active else declarations.dependencies
    for directory in sorted(declarations.stored):
        if not is_bound(directory) and not is_covered(directory):
            continue
        holders = find_hidden_copy_holders(directory)
        if holders := {holder for holder in holders if holder.unit not in harmless_units}:
            yield DiskFinding(
                "disk_local_copy_in_use",
                f"The node's stale copy of {directory} is in use by {describe_holders(holders)}",
                "Restart these processes, so that they no longer read or write the wrong copy",
                PromotionFailure.NONE,
            )


def read_disk_unit_state() -> str:
    """Return the ActiveState of active-disk.service, or "" if systemd does not know the unit."""
    return (
        query_units([DISK_UNIT_NAME], "ActiveState").get(DISK_UNIT_NAME, {}).get("ActiveState", "")
    )


def find_mount_problems(store: Store) -> list[DiskFinding]:
    """Return what is mounted or held in a way that does not fit the node's role."""
    unit_state = read_disk_unit_state()
    findings: list[DiskFinding] = []
    if unit_state == "active":
        unmounted = [directory for directory in store.directories if not is_bound(directory)]
        findings += map(describe_unmounted_directory, sorted(unmounted))
    is_stopped = unit_state in ("inactive", "failed")
    if is_stopped and (remaining_use := find_remaining_use()):
        findings.append(remaining_use)
    elif is_stopped or unit_state == "active":
        findings += find_hidden_copy_use(is_active=not is_stopped)
    # While the role is changing, so are the mounts.
    return findings if read_disk_unit_state() == unit_state else []


def list_disk_findings() -> list[DiskFinding]:
    """Return what could keep the service from using the shared disk on this node."""
    store = read_store()
    findings = [*find_mount_obstacles(store), *find_owner_mismatches(read_file_owners())]
    if is_disk_taken():
        for directory in filter(store.is_claimed_here, store.claims):
            findings.append(describe_unfinished_move(directory, store.claims[directory]))
        for name in sorted(store.unknown_names):
            printable_name = name.encode(errors="replace").decode()
            message = f"{STORE_DIR}/{printable_name} was not created by the cluster, and is ignored"
            remedy = f"Delete it, or move it to another place in {MOUNT_POINT}"
            findings.append(
                DiskFinding("disk_unknown_name", message, remedy, PromotionFailure.NONE)
            )
        # The active node's promotion is in the past.
        findings = [finding._replace(failure=PromotionFailure.NONE) for finding in findings]
    return findings + find_mount_problems(store)
