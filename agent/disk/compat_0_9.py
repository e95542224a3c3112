"""Interpret the store as agent 0.9.0 has left it, which took every name in it for a directory."""

from collections.abc import Collection
from pathlib import Path

from agent.disk.declarations import Declarations


def is_named_after(directory: Path, others: Collection[Path]) -> bool:
    """Return whether a path extends one of the others, as /var/lib/redis.bak does."""
    return any(other != directory and str(directory).startswith(str(other)) for other in others)


def find_older_entries(
    entries: Collection[Path], declared: Collection[Path], *, has_flags: bool
) -> set[Path]:
    """Return the entries that count without a flag file, because agent 0.9.0 wrote none.

    No single sign is reliable, because that agent declared every name that it found, and a node
    may have been off when an entry was made. So two of three signs must agree.

    A newer agent flags all entries when it mounts the disk. If the store `has_flags`, only a
    downgrade can have added an entry without one, and the node has then declared that entry.
    """
    older_entries = set()
    for entry in entries:
        signs = [entry in declared, entry.is_dir(), not is_named_after(entry, entries)]
        if sum(signs) >= 2 and (entry in declared or not has_flags):
            older_entries.add(entry)
    return older_entries


def find_declared_safety_copies(declarations: Declarations, shared: frozenset[Path]) -> set[Path]:
    """Return the directories that such an agent has declared because of a safety copy's name."""
    return {
        directory
        for directory in declarations.directories - declarations.stored - shared
        if is_named_after(directory, shared) and not directory.exists()
    }
