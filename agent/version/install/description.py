"""The description of a service, as the command passes it to the installer.

It is stored data: a newer installer reads it on a new VM, or when an operator goes back to an
earlier version of the service.
"""

from collections.abc import Mapping, Sequence
from typing import NamedTuple

REVISION = 1
"""Raising this makes every user's next `publish` install the service again, and move it."""

# A version's first file has the same name. It is a stub that starts the agent's installer.
INSTALLER_NAME = "service-installer.py"
CHECK_PROGRAM_NAME = "service-check.py"
DESCRIPTION_NAME = "service.json"
BASE_NAME = "service-base.json"
"""With `keep_running`, two versions differ only in their builds if this file is equal, and if the
secrets in its list "secrets" have the same values."""
CHECK_UNIT = "service-check.service"
DEFAULT_SILENCE_SECONDS = 15  # This is the time of three checks.

# A check that begins with none of these is a shell command.
URL_PREFIXES = ("http://", "https://")
LISTEN_PREFIX = "listen:"

# With this exit code, the installer has explained its failure in a file in /etc/bootstrap.
EXIT_EXPLAINED = 78
PROBLEM_FILE_NAME = "setup.problem"
# With this one, it has changed nothing, and the stub looks for a newer installer.
EXIT_TOO_OLD = 79

BUILD_TREES = ("/opt/", "/srv/", "/var/www/", "/usr/local/bin/")


class NodeService(NamedTuple):
    """The content of service.json. Sources and archives are files in the same directory."""

    packages: list[str]
    units: list[str]
    directories: list[str]
    check: str
    """A shell command, a URL, "listen:PORT", or "" if running units suffice."""
    files: dict[str, str]
    """The source of each path on the node."""
    archives: dict[str, str]
    """The ZIP archive with the files and links of each directory on the node."""
    script: str
    uses_apache: bool
    """Whether the node's Apache serves pages of the service."""
    needs_port_80: bool
    """Whether the node's Apache has to make way for the service."""
    silence_seconds: int = DEFAULT_SILENCE_SECONDS
    """How long the check of a running service may go without a success."""
    local_directories: Sequence[str] = ()
    """The places whose content may stay behind on a node when the service moves."""
    parts: Mapping[str, list[str]] = {}
    """The parts of each source, archive or setup file that is too large for one download."""
    build_id: str = ""
    """A digest of the operator's files and packages, by which `migrate-once` knows a build."""
    revision: int = 0
    """The oldest `REVISION` of an installer that can install this version."""
    keep_running: Sequence[str] | None = None
    """The units that a deploy in place leaves alone, or None if every deploy moves the service."""


def is_build_path(path: str) -> bool:
    """Return whether one of the operator's files is part of the build.

    /var/www/html also has pages of the agent, so never treat one of these trees as a whole.
    """
    return path.startswith(BUILD_TREES)
