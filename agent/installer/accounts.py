"""Gives the users and groups of the service the same numeric IDs on all nodes.

A package takes the next free ID, which may differ between nodes. So each system account that the
installation creates gets the ID that the shared disk has for it, or else one derived from its name.
That also happens without a disk, because a later version may move a directory onto one.
"""

import contextlib
import itertools
import os
import zlib
from collections.abc import Collection, Iterable, Iterator, Mapping
from pathlib import Path
from typing import NamedTuple

from agent.installer.description import InstallError
from agent.installer.renumber import GROUP, USER, Move, renumber_accounts
from agent.installer.tools import load_record, save_record

ACCOUNTS_RECORD = "accounts.json"
ACCOUNT_FILES = {USER: "etc/passwd", GROUP: "etc/group"}
SYSTEM_IDS = range(100, 1000)
# adduser takes system IDs from the bottom, and systemd from the top. This range must not change.
DERIVED_IDS = range(600, 900)
MAX_INSPECTED_FILES = 100_000


class Accounts(NamedTuple):
    """What is known about either the users or the groups of a node."""

    kind: str
    local_ids: Mapping[str, int]
    disk_ids: Mapping[str, int]
    created: Collection[str]
    """The accounts that the installation has created. No other is ever changed."""
    owners: Collection[str]
    """The accounts that own the service's data, and so must have the right ID."""
    busy_ids: Collection[int]
    """The IDs with which a process is running."""


def read_account_rows(root: Path, kind: str) -> list[list[str]]:
    """Return the fields of each user or group of the node."""
    text = (root / ACCOUNT_FILES[kind]).read_text(encoding="utf-8", errors="replace")
    rows = [line.split(":") for line in text.splitlines()]
    return [row for row in rows if len(row) > 3 and row[2].isdecimal()]


def read_local_ids(root: Path, kind: str) -> dict[str, int]:
    """Return the ID of each user or group of the node, by name."""
    return {row[0]: int(row[2]) for row in read_account_rows(root, kind)}


def update_created_accounts(root: Path, *, keep_watching: bool) -> None:
    """Record the accounts that are new since the last call with `keep_watching`."""
    record = load_record(root, ACCOUNTS_RECORD)
    for kind in ACCOUNT_FILES:
        names = read_local_ids(root, kind).keys()
        entry = record.get(kind, {})
        created = (names & entry.get("created", ())) | (names - entry.get("seen", names))
        record[kind] = {"created": sorted(created)}
        if keep_watching:
            record[kind]["seen"] = sorted(names)
    save_record(root, ACCOUNTS_RECORD, record)


@contextlib.contextmanager
def record_new_accounts(root: Path) -> Iterator[None]:
    """Record the accounts that appear during the block, even if a power cut interrupts it.

    The block must not wait for another installer, whose accounts would count as the service's.
    """
    update_created_accounts(root, keep_watching=True)
    try:
        yield
    finally:
        update_created_accounts(root, keep_watching=False)


def find_owner_ids(root: Path, directories: Iterable[str]) -> dict[str, set[int]]:
    """Return the user and group IDs that own files in the directories, by kind."""
    owner_ids: dict[str, set[int]] = {USER: set(), GROUP: set()}
    for name in directories:
        directory = root / name.lstrip("/")
        for path in (directory, *itertools.islice(directory.rglob("*"), MAX_INSPECTED_FILES)):
            with contextlib.suppress(FileNotFoundError):
                status = path.lstat()
                owner_ids[USER].add(status.st_uid)
                owner_ids[GROUP].add(status.st_gid)
    # The files that a user creates later get that user's primary group.
    for row in read_account_rows(root, USER):
        if int(row[2]) in owner_ids[USER] and row[3].isdecimal():
            owner_ids[GROUP].add(int(row[3]))
    return owner_ids


def find_busy_ids(root: Path, kind: str) -> set[int]:
    """Return the user or group IDs that running processes have."""
    labels = ("Uid:",) if kind == USER else ("Gid:", "Groups:")
    busy_ids: set[int] = set()
    for path in root.glob("proc/[0-9]*/status"):
        with contextlib.suppress(OSError):  # The process may have ended.
            for line in os.fsdecode(path.read_bytes()).splitlines():
                if line.startswith(labels):
                    busy_ids.update(map(int, line.split()[1:]))
    return busy_ids


def derive_id(name: str, reserved: Collection[int]) -> int:
    """Return the ID for a name: the first one from the name's hash onwards that is not reserved."""
    start = zlib.crc32(name.encode()) % len(DERIVED_IDS)
    for number in itertools.chain(DERIVED_IDS[start:], DERIVED_IDS[:start]):
        if number not in reserved:
            return number
    raise InstallError(f"no ID from {DERIVED_IDS[0]} to {DERIVED_IDS[-1]} is free for {name}")


def choose_wanted_ids(accounts: Accounts) -> dict[str, int]:
    """Return the ID that each created account or owner should have. All nodes choose the same."""
    wanted: dict[str, int] = {}
    for name in sorted({*accounts.created, *accounts.owners}):
        if name in accounts.disk_ids:
            wanted[name] = accounts.disk_ids[name]
        elif name in accounts.created and accounts.local_ids[name] in SYSTEM_IDS:
            wanted[name] = derive_id(name, {*accounts.disk_ids.values(), *wanted.values()})
    return wanted


def find_obstacle(accounts: Accounts, move: Move, movable: Collection[str]) -> str | None:
    """Return why an account cannot get a new ID although the `movable` ones make way, or None."""
    if move.name not in accounts.created:
        return f"the cluster did not create it; change its ID {move.old_id} yourself"
    if move.old_id in accounts.busy_ids:
        return "processes are running with its present ID; stop them"
    for other, number in accounts.local_ids.items():
        if number == move.new_id and other not in movable:
            return f"{move.kind} {other} has that ID on this node; give {other} another ID"
    return None


def plan_next_moves(accounts: Accounts) -> list[Move]:
    """Return the changes of IDs that can be made at once, or [] if none is left to make.

    Raises `InstallError` if an owner of the service's data cannot get its ID.
    """
    moves = {
        name: Move(accounts.kind, name, accounts.local_ids[name], number)
        for name, number in choose_wanted_ids(accounts).items()
        if number != accounts.local_ids[name]
    }
    movable = {
        name
        for name in accounts.created
        if name in moves and accounts.local_ids[name] not in accounts.busy_ids
    }
    used_ids = set(accounts.local_ids.values())
    possible = []
    for move in moves.values():
        obstacle = find_obstacle(accounts, move, movable)
        if obstacle is None:
            possible.append(move)
        elif move.name in accounts.owners or move.name in accounts.disk_ids:
            raise InstallError(
                f"{move.kind} {move.name} needs ID {move.new_id} on all nodes, but {obstacle}"
            )
    if free_moves := [move for move in possible if move.new_id not in used_ids]:
        return free_moves
    # The remaining accounts wait for each other, so one of them makes way for a moment.
    for move in moves.values():
        if any(other.new_id == move.old_id for other in possible):
            reserved = used_ids | {other.new_id for other in moves.values()}
            return [move._replace(new_id=derive_id(move.name, reserved))]
    return []


def align_account_ids(
    root: Path, directories: Collection[str], disk_ids: Mapping[str, Mapping[str, int]]
) -> None:
    """Change the IDs of the created accounts to those that all nodes agree on."""
    update_created_accounts(root, keep_watching=False)
    record = load_record(root, ACCOUNTS_RECORD)
    while True:
        owner_ids = find_owner_ids(root, directories)
        moves = []
        for kind in ACCOUNT_FILES:
            local_ids = read_local_ids(root, kind)
            accounts = Accounts(
                kind=kind,
                local_ids=local_ids,
                disk_ids=disk_ids[kind],
                created=record[kind]["created"],
                owners={name for name, number in local_ids.items() if number in owner_ids[kind]},
                busy_ids=find_busy_ids(root, kind),
            )
            moves += plan_next_moves(accounts)
        if not moves:
            return
        # usermod would change the owners in a home directory that is on the shared disk.
        if (root / "run/bootstrap/starts").exists():
            raise InstallError("the IDs of users and groups cannot change while the node is active")
        renumber_accounts(root, moves)
