"""Decide which directories of a node may be on the shared disk."""

import re
from pathlib import PurePath, PurePosixPath

MOUNT_POINT = "/srv/active"
DIRECTORY_PATTERN = re.compile(r"(/[A-Za-z0-9_.+-]+)+")
# A directory may not be one of these, contain one, or be inside one.
RESERVED_TREES = (
    MOUNT_POINT,
    "/boot",
    "/dev",
    "/etc/bootstrap",
    "/etc/systemd",
    "/proc",
    "/run",
    "/sys",
    "/tmp",  # noqa: S108
    "/usr/bin",
    "/usr/lib",
    "/usr/sbin",
    "/var/lib/dpkg",
    "/var/log/bootstrap",
)
DOCUMENT_ROOT = "/var/www/html"  # The agent needs this directory, but not the ones inside it.
PLACEHOLDER_SUFFIXES = ("/.keep", "/.gitkeep", "/.gitignore")  # These keep a directory in Git.


def find_broken_path_rule(directory: PurePath) -> str | None:
    """Return a message if a path is malformed or every node needs its own copy, or else None."""
    if not DIRECTORY_PATTERN.fullmatch(str(directory)) or ".." in directory.parts:
        return (
            f"{directory} is not a valid path for a directory on the shared disk. Use an absolute"
            " path without `..` that contains only letters, digits and the characters _ . + -"
        )
    for reserved in RESERVED_TREES:
        if directory.is_relative_to(reserved) or PurePosixPath(reserved).is_relative_to(directory):
            return (
                f"{directory} cannot be on the shared disk, because every node needs its own"
                f" {reserved}. Specify the data directory of your service instead"
            )
    if PurePosixPath(DOCUMENT_ROOT).is_relative_to(directory):
        return (
            f"{directory} cannot be on the shared disk, because every node needs its own"
            f" {DOCUMENT_ROOT}. Specify a subdirectory of {DOCUMENT_ROOT} instead"
        )
    return None
