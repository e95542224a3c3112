"""Gives the users and groups of the service the same numeric IDs on all nodes.

A package takes the next free ID, which may differ between nodes. So each system account that the
installation creates gets the ID that its files have on the shared disk, or a hash of its name.
That also happens without a disk, because a later version may move a directory onto one.
"""

import contextlib
import itertools
import os
import zlib
from collections.abc import Collection, Iterable, Iterator, Mapping
from pathlib import Path
from typing import NamedTuple

from agent.util.refusal import RefusalError
from agent.version.install.renumber import GROUP, USER, IdChange, renumber_accounts
from agent.version.install.state_files import (
    load_state_file,
    save_state_file,
)

ACCOUNTS_STATE_FILE = "accounts.json"
ACCOUNT_FILES = {USER: "etc/passwd", GROUP: "etc/group"}
SYSTEM_IDS = range(100, 1000)
# adduser takes system IDs from the bottom, and systemd from the top. This range must not change.
DERIVED_IDS = range(600, 900)
MAX_INSPECTED_FILES = 100_000
ACTIVE_NODE_FLAG = "run/bootstrap/starts"


class Accounts(NamedTuple):
    """What is known about either the Unix users or the Unix groups of a node."""

    kind: str
    """Either "user" or "group"."""
    ids_on_node: Mapping[str, int]
    ids_on_shared_disk: Mapping[str, int]
    """The IDs of the accounts that own files on the shared disk."""
    created_by_installer: Collection[str]
    """No other account is ever changed."""
    data_owners: Collection[str]
    """The accounts that own files in the service's directories, and so must have the right ID."""
    ids_of_running_processes: Collection[int]


def read_account_rows(root: Path, kind: str) -> list[list[str]]:
    """Return the fields of each line in /etc/passwd or /etc/group."""
    text = (root / ACCOUNT_FILES[kind]).read_text(encoding="utf-8", errors="replace")
    rows = [line.split(":") for line in text.splitlines()]
    return [row for row in rows if len(row) > 3 and row[2].isdecimal()]


def read_account_ids(root: Path, kind: str) -> dict[str, int]:
    """Return the ID of each user or group of the node, by name."""
    return {row[0]: int(row[2]) for row in read_account_rows(root, kind)}


def record_accounts_since_snapshot(root: Path) -> None:
    """Record the Unix users and groups that are new since `snapshot_accounts` as the installer's.

    The installer may later change the IDs of these accounts, but of no others. The snapshot is then
    discarded. Accounts that were deleted in the meantime are forgotten.
    """
    state = load_state_file(root, ACCOUNTS_STATE_FILE)
    for kind in (USER, GROUP):
        existing = set(read_account_ids(root, kind))
        saved = state.get(kind, {})
        created = existing.intersection(saved.get("created", ()))
        snapshot = saved.get("seen")
        if snapshot is not None:
            created |= existing.difference(snapshot)
        state[kind] = {"created": sorted(created)}
    save_state_file(root, ACCOUNTS_STATE_FILE, state)


def snapshot_accounts(root: Path) -> None:
    """Save the names of all Unix users and groups, so that new ones can be recognized later."""
    record_accounts_since_snapshot(root)  # A power cut may have left an earlier snapshot.
    state = load_state_file(root, ACCOUNTS_STATE_FILE)
    for kind in (USER, GROUP):
        state[kind]["seen"] = sorted(read_account_ids(root, kind))
    save_state_file(root, ACCOUNTS_STATE_FILE, state)


@contextlib.contextmanager
def record_new_accounts(root: Path) -> Iterator[None]:
    """Record the Unix users and groups that the block creates, even if a power cut interrupts it.

    The block must not wait for another installer, whose accounts would count as the service's.
    """
    snapshot_accounts(root)
    try:
        yield
    finally:
        record_accounts_since_snapshot(root)


def find_owner_ids(root: Path, directories: Iterable[str]) -> dict[str, set[int]]:
    """Return the UIDs and GIDs that own files in the directories, under "user" and "group"."""
    owner_ids: dict[str, set[int]] = {USER: set(), GROUP: set()}
    for name in directories:
        directory = root / name.lstrip("/")
        for path in (directory, *itertools.islice(directory.rglob("*"), MAX_INSPECTED_FILES)):
            with contextlib.suppress(FileNotFoundError):
                status = path.lstat()
                owner_ids[USER].add(status.st_uid)
                owner_ids[GROUP].add(status.st_gid)
    # The files that a user creates later get that user's primary group.
    for _name, _password, uid, gid, *_ in read_account_rows(root, USER):
        if int(uid) in owner_ids[USER] and gid.isdecimal():
            owner_ids[GROUP].add(int(gid))
    return owner_ids


def find_ids_of_running_processes(root: Path, kind: str) -> set[int]:
    """Return the user or group IDs that running processes have."""
    labels = ("Uid:",) if kind == USER else ("Gid:", "Groups:")
    ids: set[int] = set()
    for path in root.glob("proc/[0-9]*/status"):
        with contextlib.suppress(OSError):  # The process may have ended.
            for line in os.fsdecode(path.read_bytes()).splitlines():
                if line.startswith(labels):
                    ids.update(map(int, line.split()[1:]))
    return ids


def derive_id(name: str, reserved: Collection[int]) -> int:
    """Return a UID or GID that is a hash of an account's name, or the next one that is free."""
    start = zlib.crc32(name.encode()) % len(DERIVED_IDS)
    for number in itertools.chain(DERIVED_IDS[start:], DERIVED_IDS[:start]):
        if number not in reserved:
            return number
    message = f"no ID from {DERIVED_IDS[0]} to {DERIVED_IDS[-1]} is free for {name}"
    raise RefusalError("no_free_account_id", message)


def choose_cluster_wide_ids(accounts: Accounts) -> dict[str, int]:
    """Return the UID or GID that each of the service's accounts should have on all nodes.

    An account that already owns files on the shared disk must get the ID of those files. Any other
    system account that the installer has created gets a hash of its name, which is the same on
    every node. The remaining accounts, such as login users, keep their IDs and are left out.
    """
    ids: dict[str, int] = {}
    for name in sorted({*accounts.created_by_installer, *accounts.data_owners}):
        if name in accounts.ids_on_shared_disk:
            ids[name] = accounts.ids_on_shared_disk[name]
        elif name in accounts.created_by_installer and accounts.ids_on_node[name] in SYSTEM_IDS:
            reserved = {*accounts.ids_on_shared_disk.values(), *ids.values()}
            ids[name] = derive_id(name, reserved)
    return ids


def find_id_change_refusal(
    accounts: Accounts, change: IdChange, vacating_accounts: Collection[str]
) -> RefusalError | None:
    """Return the error that says why a Unix account cannot get a new UID or GID, or None if it can.

    The new ID may still belong to one of the `vacating_accounts`, which will give up their IDs.
    """
    need = f"{change.kind} {change.name} needs ID {change.new_id} on all nodes"
    if change.name not in accounts.created_by_installer:
        reason = f"the cluster did not create it; change its ID {change.old_id} yourself"
        return RefusalError("foreign_account", f"{need}, but {reason}")
    if change.old_id in accounts.ids_of_running_processes:
        reason = "processes are running with its present ID; stop them"
        return RefusalError("account_in_use", f"{need}, but {reason}")
    for other, other_id in accounts.ids_on_node.items():
        if other_id == change.new_id and other not in vacating_accounts:
            reason = f"{change.kind} {other} has that ID on this node; give {other} another ID"
            return RefusalError("account_id_taken", f"{need}, but {reason}")
    return None


def select_allowed_id_changes(accounts: Accounts, changes: list[IdChange]) -> list[IdChange]:
    """Return those changes of UIDs or GIDs that are safe to make on this node.

    An unsafe change is skipped if the account owns none of the service's files, because its ID does
    not matter then. If it does own some, `RefusalError` is raised.
    """
    # An account can give up its ID to another if we created it, and no process runs with that ID.
    vacating_accounts = {
        change.name
        for change in changes
        if change.name in accounts.created_by_installer
        and change.old_id not in accounts.ids_of_running_processes
    }
    allowed = []
    for change in changes:
        refusal = find_id_change_refusal(accounts, change, vacating_accounts)
        if refusal is None:
            allowed.append(change)
        elif change.name in accounts.data_owners or change.name in accounts.ids_on_shared_disk:
            raise refusal
    return allowed


def plan_id_changes(accounts: Accounts) -> list[IdChange]:
    """Return the next UIDs or GIDs to change, so that accounts get the same IDs on all nodes.

    An account can only take an ID that is unused, so this may need several rounds. The caller
    applies the changes and asks again, until the result is empty. Raises `RefusalError`.
    """
    needed = [
        IdChange(accounts.kind, name, old_id=accounts.ids_on_node[name], new_id=new_id)
        for name, new_id in choose_cluster_wide_ids(accounts).items()
        if new_id != accounts.ids_on_node[name]
    ]
    allowed = select_allowed_id_changes(accounts, needed)
    used_ids = set(accounts.ids_on_node.values())
    if changes_to_unused_ids := [change for change in allowed if change.new_id not in used_ids]:
        return changes_to_unused_ids
    # Every allowed change waits for an ID that is in use, as in a swap. So one holder of such an ID
    # moves to a temporary one. That may be an account whose own final ID was refused.
    awaited_ids = {change.new_id for change in allowed}
    for change in needed:
        if change.old_id in awaited_ids:
            reserved = used_ids | {other.new_id for other in needed}
            return [change._replace(new_id=derive_id(change.name, reserved))]
    return []


def align_account_ids(
    root: Path, directories: Collection[str], ids_on_shared_disk: Mapping[str, Mapping[str, int]]
) -> None:
    """Give the Unix users and groups that the installer has created the same IDs on all nodes.

    Otherwise the files in the service's `directories` would have the wrong owner after a failover.
    One change may free an ID for another, so this repeats until nothing is left to change.
    """
    record_accounts_since_snapshot(root)
    state = load_state_file(root, ACCOUNTS_STATE_FILE)
    while True:
        owner_ids = find_owner_ids(root, directories)
        changes = []
        for kind in (USER, GROUP):
            ids = read_account_ids(root, kind)
            accounts = Accounts(
                kind=kind,
                ids_on_node=ids,
                ids_on_shared_disk=ids_on_shared_disk[kind],
                created_by_installer=state[kind]["created"],
                data_owners={name for name, number in ids.items() if number in owner_ids[kind]},
                ids_of_running_processes=find_ids_of_running_processes(root, kind),
            )
            changes += plan_id_changes(accounts)
        if not changes:
            return
        # The active node has the shared disk mounted. Changing an ID there is unsafe, because
        # usermod would also change the owners in a home directory on that disk.
        if (root / ACTIVE_NODE_FLAG).exists():
            message = "the IDs of users and groups cannot change while the node is active"
            raise RefusalError("node_is_active", message)
        renumber_accounts(root, changes)
