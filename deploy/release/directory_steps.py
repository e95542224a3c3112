"""Write the commands with which an operator moves data on the shared disk."""

from collections.abc import Collection, Iterable
from pathlib import PurePosixPath

from deploy.util.quoting import join_arguments

DISK_PROGRAM_ARGV = ("python3", "/etc/bootstrap/disk.py")


def format_node_command(node: str, *argv: str) -> str:
    """Return the command line that runs a program on a node."""
    return f"active-passive shell {node} -- {join_arguments(argv)}"


def format_disk_command(node: str, *arguments: str) -> str:
    """Return the command line that runs disk.py on a node."""
    return format_node_command(node, *DISK_PROGRAM_ARGV, *arguments)


def format_steps(commands: Iterable[str]) -> str:
    """Return commands as indented lines, to follow a sentence that ends with a colon."""
    return "".join(f"\n  {command}" for command in commands)


def is_below(path: str, directory: str) -> bool:
    """Return whether a path on a node is inside a directory, and is not that directory itself."""
    return PurePosixPath(directory) in PurePosixPath(path).parents


def list_steps_to_share(
    directories: Collection[str], shared: Iterable[str], node: str = "active"
) -> list[str]:
    """Return the commands that put the active node's directories on the shared disk.

    They may contain some of the directories that are `shared` already.
    """
    children = [name for name in sorted(shared) if any(is_below(name, d) for d in directories)]
    return [
        *(format_disk_command(node, "copy-back", child) for child in children),
        format_disk_command(node, "add", *directories),
    ]
