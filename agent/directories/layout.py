"""Name the files that belong to a shared directory, on the shared disk and on a node.

A shared directory such as /var/lib/mysql has a local copy on each node, and one shared copy, which
is /srv/active/cluster-directories/var-lib-mysql.
"""

from collections.abc import Collection, Iterable
from pathlib import Path, PurePath

from agent.directories.path_rules import MOUNT_POINT, find_broken_path_rule
from agent.util.refusal import RefusalError

PROGRAM_PATH = Path("/etc/bootstrap/disk.py")
DISK_COMMAND = f"python3 {PROGRAM_PATH}"
SHARED_COPIES_NAME = "cluster-directories"
SHARED_COPIES_DIR = Path(MOUNT_POINT, SHARED_COPIES_NAME)
MAX_NAME_BYTES = 200  # A file name has at most 255 bytes, and this leaves room for a prefix.


def encode_directory_name(directory: PurePath) -> str:
    """Return a directory's name on the shared disk, such as `var-lib-mysql` for /var/lib/mysql."""
    return str(directory)[1:].replace("-", "%2d").replace("/", "-")


def decode_directory_name(name: str) -> Path:
    """Return the path for a name on the shared disk, such as /var/lib/mysql for `var-lib-mysql`."""
    return Path("/" + name.replace("-", "/").replace("%2d", "-"))


def decode_directory_names(file_names: Collection[str], prefix: str = "") -> set[Path]:
    """Return the directory paths that are encoded in the file names which begin with `prefix`.

    For example, `.shared-var-lib-mysql` with the prefix `.shared-` gives /var/lib/mysql. A file
    name is skipped unless it is the exact encoding of a path that may be on the shared disk.
    """
    names = {name.removeprefix(prefix) for name in file_names if name.startswith(prefix)}
    return {
        directory
        for directory in map(decode_directory_name, names)
        if encode_directory_name(directory) in names and not find_path_problem(directory)
    }


def get_shared_copy_path(directory: Path) -> Path:
    """Return the path of a directory's copy on the shared disk."""
    return SHARED_COPIES_DIR / encode_directory_name(directory)


def find_path_problem(directory: PurePath) -> str | None:
    """Return a message if a directory with this path cannot be on the shared disk, or else None."""
    if problem := find_broken_path_rule(directory):
        return problem
    # The path becomes one file name on the shared disk, where hidden names are for marker files.
    name = encode_directory_name(directory)
    if name.startswith("."):
        return f"{directory} cannot be on the shared disk, because the path begins with `/.`"
    if len(name) > MAX_NAME_BYTES:
        return f"{directory} cannot be on the shared disk, because the path is too long"
    return None


def validate_directory(directory: Path, other_directories: Iterable[Path]) -> None:
    """Raise `RefusalError` unless a directory can be on the shared disk along with the others."""
    if problem := find_path_problem(directory):
        raise RefusalError("path_not_allowed", problem)
    real_path = directory.resolve()
    if real_path != directory:
        raise RefusalError(
            "path_has_symlink",
            f"{directory} cannot be on the shared disk, because the path contains a symbolic link."
            f" Specify {real_path} instead",
        )
    for other in set(other_directories) - {directory}:
        if other.is_relative_to(directory) or directory.is_relative_to(other):
            raise RefusalError(
                "paths_overlap",
                f"{directory} overlaps with {other}. Directories that are mounted from the shared"
                " disk must not contain each other",
            )
