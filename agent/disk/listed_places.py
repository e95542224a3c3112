"""Decide whether cluster.toml accounts for a place in which the service keeps files.

Each such place must be in `directories`, which follow the active role, or in `local_directories`,
whose content may stay behind on a node.
"""

from collections.abc import Iterable
from pathlib import PurePath

from agent.disk.path_rules import MOUNT_POINT

EVERYWHERE = "/"
"""In `local_directories`, this says that nothing but `directories` has to follow the role."""

SCRATCH_PLACES = ("/run", "/tmp", "/var/cache", "/var/log", "/var/tmp")  # noqa: S108
PACKAGE_PLACES = (
    "/etc/postgresql",
    "/etc/rabbitmq",
    "/etc/redis",
    "/var/lib/containers",  # Each node needs its own container images.
    "/var/lib/nginx",
    "/var/lib/postfix",
    "/var/spool/cron",
)
"""The scratch and configuration directories of well-known packages."""
PLACES_WITHOUT_ENTRY = (MOUNT_POINT, *SCRATCH_PLACES, *PACKAGE_PLACES)

# The installer makes writes to other places fail, and the agent finds those in the journal.
CONFINEMENT_DROP_IN = "zz-writes-of-cluster.conf"  # With zz, it follows the operator's drop-ins.
CRON_CONFINEMENT_PATH = "/usr/local/lib/active-passive/confine-cron-job"
CRON_JOB_IDENTIFIER = "cron-job"
READ_ONLY_ERROR = "read-only file system"
CROSS_DEVICE_ERROR = "cross-device link"  # A `rename` cannot leave its place.


def is_inside_any(path: PurePath, directories: Iterable[str]) -> bool:
    """Return whether a path is one of the directories, or is below one of them."""
    return any(map(path.is_relative_to, directories))
