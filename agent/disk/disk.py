"""Manage the shared disk, which accepts writes only from the newest active node.

`take` reserves the disk with the election term as its key, formats it if blank, and mounts it and
the shared directories. `watch` exits when this node can no longer use the disk. `leave` unmounts
it but keeps the reservation, because a frozen node may resume at any time and its pending writes
must still be refused. active-disk.service runs these three commands, and the agent runs `refresh`.
The other commands are for the operator and for the setup script.

This module is packed with its imports into a file of its own, so the agent can be replaced
meanwhile.
"""

import contextlib
import errno
import os
import subprocess
import sys
import threading
import time
from collections.abc import Callable
from fcntl import ioctl
from pathlib import Path

from agent.backup.records import has_unfinished_restore
from agent.directories.bind_mounts import learn_directories_from_shared_disk, mount_directories
from agent.directories.conf import read_directories_conf
from agent.directories.conf_writer import reload_systemd
from agent.directories.empty_tmpfs import reveal_all_local_copies, update_hidden_directories
from agent.directories.layout import DISK_COMMAND
from agent.directories.local_copies import run_with_local_copies
from agent.directories.owners import (
    OwnerNames,
    read_file_owners,
    record_file_owners,
    resolve_owner_names,
    warn_about_owner_mismatches,
)
from agent.directories.path_rules import MOUNT_POINT
from agent.directories.procedures import (
    add_directories,
    adopt_directory,
    allow_initial_copy,
    bind_directory,
    copy_directory,
    copy_directory_back,
    revoke_unsafe_initial_copies,
    unbind_directory,
)
from agent.directories.remount import remount_shared_directories
from agent.directories.service_pause import (
    list_directories_pausing_service,
    resume_after_killed_commands,
)
from agent.directories.validation import list_disk_findings
from agent.disk.child_process import call_in_child_process, run_in_child_process
from agent.disk.device import (
    DISK_RUNTIME_DIR,
    DISK_TIMEOUT_SECONDS,
    LAB_DISK_DIR,
    check_disk_readable,
    is_lab_container,
    print_disk_file,
    wait_for_device,
)
from agent.disk.filesystem import (
    SLOW_START_FLAG_PATH,
    create_filesystem,
    has_cluster_filesystem,
    has_recorded_errors,
    run_disk_command,
    write_in_use_tag,
)
from agent.disk.findings import (
    DISK_FINDINGS_NAME,
    DISK_TAKEN_FLAG_NAME,
    DiskFinding,
    PromotionFailure,
    format_disk_findings,
    read_disk_findings,
)
from agent.disk.locks import lock_directory
from agent.disk.reservation import DiskError, NvmeDisk, ScsiDisk, reserve_disk
from agent.disk.service_units import DISK_UNIT_LINK, DISK_UNIT_NAME, call_systemctl
from agent.disk.unmount import unmount_disk
from agent.util.files import sync_directory, write_atomic
from agent.util.paths import Paths
from agent.util.refusal import RefusalError, format_refusal

DISK_USAGE = """\
Usage: disk.py COMMAND

In your setup script, or on a passive node:
  bind DIRECTORY           Mount DIRECTORY from the shared disk whenever this node is active.
  unbind DIRECTORY         Undo `bind`. DIRECTORY must not be on the shared disk.
  with-local COMMAND...    Run COMMAND with this node's local copies of the shared directories.
On the active node. These commands stop the service, and start it again:
  add DIRECTORY...         Run `copy` for each DIRECTORY that exists, and `allow-fill` otherwise.
  copy DIRECTORY           Copy the local DIRECTORY to the shared disk, and mount the copy.
  adopt DIRECTORY SOURCE   Mount SOURCE, a shared directory or one in /srv/active, at DIRECTORY.
  copy-back DIRECTORY      Take DIRECTORY off the shared disk, and keep its data on this node.
On the active node, while the service keeps running:
  enable                   Start using a shared disk that was attached to a running cluster.
  allow-fill DIRECTORY     Allow the next active node to copy a newly installed package's
                           DIRECTORY to the shared disk.
On any node:
  check                    List problems that could keep the service from using the shared disk.
  print PATH               Print a file from the shared disk. PATH is relative to /srv/active.
Used by the agent and its systemd units:
  take | mount-directories | watch | leave
  refresh | list-findings | link-unit | cover | uncover"""
EXIT_REFUSED = 2

# While this file exists, the agent delays a planned handover.
DELAY_HANDOVER_FLAG_PATH = Path("/run/bootstrap/saves_disk")
DISK_FINDINGS_PATH = DISK_RUNTIME_DIR / DISK_FINDINGS_NAME  # The agent publishes these.
DISK_WARNINGS_PATH = DISK_RUNTIME_DIR / "disk_warnings"  # This has the same findings as text.
FINDINGS_LOCK_SECONDS = 120
DISK_TAKEN_FLAG_PATH = DISK_RUNTIME_DIR / DISK_TAKEN_FLAG_NAME
TAKEOVER_CHECK_SECONDS = 2
REVOCATION_SECONDS = 3
LEASE_PATH = DISK_RUNTIME_DIR / "lease"
SERVICE_MAY_RUN_FLAG_PATH = DISK_RUNTIME_DIR / "starts"
LEASE_UNTIL_PATH = DISK_RUNTIME_DIR / "lease_until"
WATCH_INTERVAL_SECONDS = 10
MAX_DIRTY_BYTES = 64 << 20  # A planned stop may leave this much for `umount` to write.
MAX_FLUSH_WAIT_SECONDS = 300  # A planned stop waits at most this long for a flush.
MOUNTED_DISK_TIMEOUT_SECONDS = 60  # A shorter hang costs less than a failover.
BLKFLSBUF = 0x1261  # This ioctl drops a block device's cached data.
FSCK_ERRORS_CORRECTED = 1  # This is an exit code of fsck.


def repair_filesystem(device: str) -> None:
    """Run fsck, which takes seconds after a crash but may take hours if ext4 recorded errors."""
    if has_recorded_errors(device):
        print(
            "The file system on the shared disk has errors, so a full fsck is running. The service"
            " will start when fsck has finished.",
            flush=True,
        )
        # While this flag exists, the agent gives the service more time to start.
        SLOW_START_FLAG_PATH.touch()
    try:
        run_disk_command("fsck.ext4", "-p", device, max_exit_code=FSCK_ERRORS_CORRECTED)
    finally:
        SLOW_START_FLAG_PATH.unlink(missing_ok=True)


def read_dirty_bytes() -> int:
    """Return how many bytes the kernel has yet to write to all disks."""
    dirty_kib = 0
    for line in Path("/proc/meminfo").read_text(encoding="utf-8").splitlines():
        name, size, *_ = line.split()
        if name in ("Dirty:", "Writeback:"):
            dirty_kib += int(size)
    return dirty_kib * 1024


def flush_disks(caught_up_at: float) -> float:
    """Run `sync`, and ask the agent to delay a planned handover while much data is unwritten.

    `caught_up_at` is the last monotonic time at which little was unwritten. Return its new value.
    """
    now = time.monotonic()
    is_much_unwritten = read_dirty_bytes() > MAX_DIRTY_BYTES
    if not is_much_unwritten:
        caught_up_at = now
    # A service that never stops writing must not delay the handover forever.
    seconds_left = MAX_FLUSH_WAIT_SECONDS - (now - caught_up_at)
    if is_much_unwritten and seconds_left > 0:
        DELAY_HANDOVER_FLAG_PATH.touch()
    else:
        DELAY_HANDOVER_FLAG_PATH.unlink(missing_ok=True)
    # Sync all disks, because syncing only the shared one would hold it open and block `umount`.
    with contextlib.suppress(DiskError):  # `watch_disk` reports a failing shared disk.
        run_disk_command("sync", timeout_seconds=max(WATCH_INTERVAL_SECONDS, seconds_left))
    return caught_up_at


def flush_disks_forever() -> None:
    """Sync all disks periodically, so that a handover to another node has little left to write."""
    caught_up_at = time.monotonic()  # This is the last time at which little data was unwritten.
    while True:
        caught_up_at = flush_disks(caught_up_at)
        for _ in range(WATCH_INTERVAL_SECONDS):
            time.sleep(1)
            # Sync again at once if a handover may be waiting, or if unwritten data has piled up.
            if DELAY_HANDOVER_FLAG_PATH.exists() or read_dirty_bytes() > MAX_DIRTY_BYTES:
                break


def record_owners_forever() -> None:
    """Keep a list on the shared disk of the names of the users and groups that own its files.

    Other nodes use the list to check that their UIDs and GIDs match. Before the loop, this node
    makes that check against the list that the previous active node has left.
    """
    warn_about_owner_mismatches(read_file_owners())
    local_names: OwnerNames = {}
    while True:
        with contextlib.suppress(OSError):  # The disk may be full.
            # Only the scan of the disk tells which IDs lack a name. Their names are then added to
            # `local_names`, and the next round saves them.
            unnamed_ids = record_file_owners(local_names)
            resolve_owner_names(unnamed_ids, local_names)
        time.sleep(WATCH_INTERVAL_SECONDS)


def watch_disk() -> None:
    """Monitor the shared disk, and raise `DiskError` once it hangs or refuses this node's writes.

    Only child processes access the disk, and each wait for one has a timeout.
    """
    device = None if is_lab_container() else wait_for_device()
    while True:
        # Writes are buffered. If the disk refuses this one, the next `touch` reports the error.
        run_disk_command("touch", MOUNT_POINT, timeout_seconds=MOUNTED_DISK_TIMEOUT_SECONDS)
        if device:
            check_disk_readable(device, MOUNTED_DISK_TIMEOUT_SECONDS)
        time.sleep(WATCH_INTERVAL_SECONDS)


def supervise_disk() -> None:
    """Monitor the shared disk until it fails, while flushing it and recording its file owners."""
    # Both a scan of the disk and a lookup of a user may hang, and must not delay the monitor.
    with run_in_child_process(record_owners_forever):
        if not is_lab_container():  # A container would flush the disks of its host.
            threading.Thread(target=flush_disks_forever, daemon=True).start()
        watch_disk()


def open_exclusively(device: str) -> int:
    """Open the device exclusively and return its descriptor. Raise `DiskError` if it is busy."""
    check_disk_readable(device, DISK_TIMEOUT_SECONDS)
    try:
        return os.open(device, os.O_RDONLY | os.O_EXCL)
    except OSError as error:
        if error.errno != errno.EBUSY:
            raise
        raise DiskError(
            f"The shared disk {device} is still in use on this node. Stop the processes that have"
            f" the disk mounted. To find them, run `grep -l {MOUNT_POINT} /proc/*/mountinfo`"
        ) from None


def record_takeover() -> None:
    """Tell the agent if a newer term has reserved the disk, as after a long pause of this VM."""
    term = os.environ.get("CLUSTER_TERM", "")
    if is_lab_container() or not term.isdecimal():
        return

    def check_reservation() -> None:
        with contextlib.suppress(DiskError):
            device = wait_for_device()
            disk = wrap_device(device, os.open(device, os.O_RDONLY))
            if disk.read_reservation_key() > int(term):
                DISK_TAKEN_FLAG_PATH.touch()

    with contextlib.suppress(OSError):  # The disk may hang.
        call_in_child_process(check_reservation, TAKEOVER_CHECK_SECONDS)


def wrap_device(device: str, fd: int) -> NvmeDisk | ScsiDisk:
    """Return the object that sends reservation commands to an open device."""
    return NvmeDisk(fd) if "/nvme" in device else ScsiDisk(fd)


def release_disk() -> None:
    """Unmount the shared disk and its bind mounts. Raise `DiskError` if one is busy or hangs."""
    DELAY_HANDOVER_FLAG_PATH.unlink(missing_ok=True)
    request_early_check()
    unmount_disk()


def revoke_initial_copies_before_release() -> None:
    """Undo `allow-fill` for the files that the service has written since the last regular check."""
    with contextlib.suppress(OSError):  # The disk may hang.
        call_in_child_process(revoke_unsafe_initial_copies, REVOCATION_SECONDS)


def acquire_disk(term: int) -> None:
    """Reserve and mount the shared disk. `term` numbers the election that this node has won."""
    DISK_TAKEN_FLAG_PATH.unlink(missing_ok=True)
    release_disk()  # The previous stop may have been killed before it unmounted.
    if is_lab_container():
        # A local test cluster has no real disk. A shared directory stands in for it.
        Path(MOUNT_POINT).mkdir(parents=True, exist_ok=True)
        run_disk_command("mount", "--bind", LAB_DISK_DIR, MOUNT_POINT)
    else:
        reserve_and_mount_device(term)


def reserve_and_mount_device(term: int) -> None:
    """Reserve the shared disk for an election term, format it if it is blank, and mount it."""
    device = wait_for_device()
    fd = open_exclusively(device)
    reserve_disk(wrap_device(device, fd), term)
    ioctl(fd, BLKFLSBUF)  # Other nodes may have changed blocks that this node has cached.
    # If the disk refused writes while another node had reserved it, Linux reports that old error
    # at the next fsync. Consume it here.
    with contextlib.suppress(OSError):
        os.fsync(fd)
    is_formatted = has_cluster_filesystem(device, fd)
    os.close(fd)
    if not is_formatted:
        create_filesystem(device)
    write_in_use_tag(device)  # From now on, no node may take the disk for blank and format it.
    repair_filesystem(device)
    Path(MOUNT_POINT).mkdir(parents=True, exist_ok=True)
    # Forbid writes to the bare mount point, because the next mount would hide those files.
    subprocess.run(["chattr", "+i", MOUNT_POINT], capture_output=True, check=False)
    run_disk_command("mount", "-t", "ext4", "-o", "errors=remount-ro", device, MOUNT_POINT)
    # The disk may have been enlarged. A failed resize does not harm the data.
    subprocess.run(["resize2fs", device], capture_output=True, check=False)


def enable_disk_unit() -> None:
    """Make this node mount the shared disk whenever it is active."""
    if not DISK_UNIT_LINK.is_symlink():
        DISK_UNIT_LINK.parent.mkdir(exist_ok=True)
        DISK_UNIT_LINK.symlink_to(f"../{DISK_UNIT_NAME}")
        sync_directory(DISK_UNIT_LINK.parent)
    reload_systemd()


def has_unrevoked_lease() -> bool:
    """Return whether this node has a lease that no demotion has revoked."""
    with contextlib.suppress(OSError, ValueError):
        # The file has the lease's expiry time, which a demotion replaces with 0.
        return int(LEASE_UNTIL_PATH.read_text(encoding="utf-8")) != 0
    return False


def read_active_term() -> int:
    """Return the election term of this node. Raise `RefusalError` if the node is passive."""
    with contextlib.suppress(OSError, ValueError, IndexError):
        # Only the active node may run the service, and only the active node has a lease.
        if SERVICE_MAY_RUN_FLAG_PATH.exists() or has_unrevoked_lease():
            term = LEASE_PATH.read_text(encoding="utf-8").split()[0]
            return int(term)
    raise RefusalError(
        "node_is_passive", "This node is passive. Run this command on the active node"
    )


def enable_disk() -> None:
    """Start using a newly attached shared disk, without a failover (`disk.py enable`).

    This runs on the active node, and enables and starts the systemd unit that mounts the disk. The
    other nodes enable that unit when they see that the active node has it.
    """
    term = read_active_term()
    is_unit_enabled = DISK_UNIT_LINK.is_symlink()
    if not is_unit_enabled:
        # Make a trial mount first. Once the unit is enabled, an unusable disk causes a failover.
        try:
            acquire_disk(term)
        finally:
            release_disk()
    enable_disk_unit()
    call_systemctl("start", [DISK_UNIT_NAME])
    print(f"The shared disk is mounted at {MOUNT_POINT}. The other nodes follow by themselves.")


def request_early_check() -> None:
    """Make the saved findings look old, so that the agent soon runs `refresh`."""
    with contextlib.suppress(OSError):
        os.utime(DISK_FINDINGS_PATH, (0, 0))


def run_periodic_tasks() -> None:
    """Bring this node up to date with the shared disk, and clean up after operators' commands."""
    remount_shared_directories()  # The next step would cover an exposed local copy.
    learn_directories_from_shared_disk()
    revoke_unsafe_initial_copies()
    resume_after_killed_commands()


def save_findings(findings: list[DiskFinding]) -> None:
    """Write the problems that a check of the shared disk has found to the files the agent reads."""
    # If a known problem has made the disk's systemd unit fail, and is now gone, clear that failure.
    # Otherwise the agent would keep this node from becoming active.
    previous_findings = read_disk_findings(DISK_FINDINGS_PATH)
    was_unusable = any(finding.failure == PromotionFailure.CERTAIN for finding in previous_findings)
    if was_unusable and all(finding.failure == PromotionFailure.NONE for finding in findings):
        with contextlib.suppress(DiskError):
            call_systemctl("reset-failed", [DISK_UNIT_NAME])
    write_atomic(DISK_FINDINGS_PATH, format_disk_findings(findings), sync=True)
    write_atomic(DISK_WARNINGS_PATH, "".join(f"{finding}\n" for finding in findings), sync=True)


def check_disk_and_save_findings(prepare: Callable[[], None] | None = None) -> None:
    """Check whether this node can use the shared disk, and save the problems for the agent.

    `prepare` runs first. An error in it or in the check is saved as a problem too.
    """
    # The lock keeps a slow check from overwriting the result of a later one.
    with lock_directory(DISK_RUNTIME_DIR, FINDINGS_LOCK_SECONDS):
        try:
            if prepare:
                prepare()
            findings = list_disk_findings()
        except (DiskError, RefusalError, OSError) as error:
            message = f"Could not check the shared disk: {error}"
            remedy = f"To repeat the check, run `{DISK_COMMAND} check`"
            findings = [DiskFinding("disk_check_failed", message, remedy, PromotionFailure.LIKELY)]
        save_findings(findings)
    conf = read_directories_conf()
    # A local copy is listed as stale from the moment that its directory is on the shared disk.
    not_yet_shared = conf.directories - conf.stale_local_copies
    # The agent runs this check once a minute, which is too slow while a move is unfinished.
    if not_yet_shared or list_directories_pausing_service():
        request_early_check()


def read_term_from_environment() -> int:
    """Return the election term in $CLUSTER_TERM, which becomes the disk's reservation key.

    systemd sets the variable on the elected node. If it is missing, somebody is trying to mount the
    shared disk by hand, which would lock out the active node, so raise `RefusalError`.
    """
    term = os.environ.get("CLUSTER_TERM", "")
    if not term.isdecimal():
        raise RefusalError(
            "no_election_term",
            "The cluster mounts the shared disk by itself, on the active node. To move it to this"
            " node, run `active-passive switchover --to NODE`",
        )
    return int(term)


def refuse_while_serving() -> None:
    """Raise `RefusalError` if an operator tries to unmount the shared disk on the active node."""
    is_run_by_systemd = "SERVICE_RESULT" in os.environ  # systemd sets this for ExecStopPost=.
    if SERVICE_MAY_RUN_FLAG_PATH.exists() and not is_run_by_systemd:
        raise RefusalError(
            "node_is_active",
            "This node is active, and its service uses the shared disk. To move both to another"
            " node, run `active-passive switchover --to NODE`",
        )


def refuse_incomplete_data() -> None:
    """Raise `RefusalError` if the service would start with the data of an unfinished restore.

    `restore` holds the service on every node, but a VM that was replaced since has no hold.
    """
    if has_unfinished_restore(Path(MOUNT_POINT)) and not Paths().hold_boot_rule.exists():
        raise RefusalError(
            "restore_unfinished",
            "A restore is unfinished, so the data on the shared disk is incomplete. Repeat"
            " `active-passive restore`, or run `active-passive restore --undo`",
        )


def run_disk_subcommand(arguments: list[str]) -> None:
    """Run the subcommand that the arguments name. `DISK_USAGE` describes all subcommands."""
    match arguments:
        case ["take"]:  # The node is being promoted.
            acquire_disk(read_term_from_environment())
            refuse_incomplete_data()
            mount_directories()
        case ["mount-directories"]:
            mount_directories()
        case ["list-findings"]:  # This is `check`, with JSON as its output.
            print(format_disk_findings(list_disk_findings()), end="")
        case ["watch"]:
            supervise_disk()
        case ["leave"]:  # The node is being demoted.
            refuse_while_serving()
            record_takeover()
            revoke_initial_copies_before_release()
            release_disk()
        case ["refresh"]:  # The agent runs this once a minute.
            check_disk_and_save_findings(prepare=run_periodic_tasks)
        case ["link-unit"]:  # The active node has begun to use a shared disk.
            enable_disk_unit()
        case ["cover"]:  # The node is booting.
            update_hidden_directories()
        case ["uncover"]:  # The agent is being removed or downgraded.
            reveal_all_local_copies()
        case _:
            run_operator_subcommand(arguments)


def run_operator_subcommand(arguments: list[str]) -> None:
    """Run one of the shared disk's subcommands that an operator or a setup script may call."""
    match arguments:
        case ["check"]:
            print("".join(f"{finding}\n" for finding in list_disk_findings()), end="")
        case ["print", path]:
            print_disk_file(path)
        case ["with-local", program, *program_arguments]:
            sys.exit(run_with_local_copies([program, *program_arguments]))
        case ["enable"]:
            enable_disk()
        case _:
            run_directory_subcommand(arguments)
            # Moving a directory may solve or cause a problem, so update the node's warnings now.
            check_disk_and_save_findings()


def run_directory_subcommand(arguments: list[str]) -> None:
    """Run one of the subcommands that move a directory onto or off the shared disk."""
    match arguments:
        case ["bind", directory]:
            bind_directory(Path(directory))
        case ["unbind", directory]:
            unbind_directory(Path(directory))
        case ["add", *directories] if directories:
            add_directories(map(Path, directories))
        case ["copy", directory]:
            copy_directory(Path(directory))
        case ["adopt", directory, source]:
            adopt_directory(Path(directory), Path(source))
        case ["copy-back", directory]:
            copy_directory_back(Path(directory))
        case ["allow-fill", directory]:
            allow_initial_copy(Path(directory))
        case _:
            sys.exit(DISK_USAGE)


def main() -> None:
    """Run the subcommand that the command line names, and report its errors."""
    try:
        run_disk_subcommand(sys.argv[1:])
    except RefusalError as refusal:
        print(format_refusal(refusal), file=sys.stderr)
        sys.exit(EXIT_REFUSED)
    except DiskError as error:
        sys.exit(f"{error}.")
    except OSError as error:
        sys.exit(f"An operation on the shared disk failed: {error}.")


if __name__ == "__main__":
    main()
