"""Interpret the store as agent 0.9.0 has left it, which took every name in it for a directory."""

from collections.abc import Collection
from pathlib import Path

from agent.disk.declarations import Declarations


def is_named_after(directory: Path, others: Collection[Path]) -> bool:
    """Return whether a path extends one of the others, as /var/lib/redis.bak does."""
    return any(other != directory and str(directory).startswith(str(other)) for other in others)


def is_older_entry(directory: Path, entries: Collection[Path], declared: Collection[Path]) -> bool:
    """Return whether an entry without a flag file was made by agent 0.9.0, which wrote none.

    No single sign is reliable, because that agent declared every name that it found, and a node
    may have been off when an entry was made. So two of three signs must agree.
    """
    signs = [directory in declared, directory.is_dir(), not is_named_after(directory, entries)]
    return sum(signs) >= 2


def find_declared_safety_copies(declarations: Declarations, shared: frozenset[Path]) -> set[Path]:
    """Return the directories that such an agent has declared because of a safety copy's name."""
    return {
        directory
        for directory in declarations.directories - declarations.stored - shared
        if is_named_after(directory, shared) and not directory.exists()
    }
