"""Decide whether cluster.toml accounts for a place in which the service keeps files.

Each such place must be in `directories`, which follow the active role, or in `local_directories`,
whose content may stay behind on a node.
"""

import re
from collections.abc import Iterable, Sequence
from pathlib import PurePath

from agent.directories.path_rules import MOUNT_POINT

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
PLACES_WITHOUT_ENTRY = (MOUNT_POINT, "/var/backups", *SCRATCH_PLACES, *PACKAGE_PLACES)
"""These need no entry in any project. `list_places_without_entry` adds those that depend on it."""
HOME_CACHES = (".cache", ".gnupg", ".gunicorn", ".npm")
"""Programs create these directories in their user's home without being asked."""
MAIL_PLACES = (
    "/var/mail",
    "/var/spool/dma",
    "/var/spool/exim4",
    "/var/spool/mqueue",
    "/var/spool/mqueue-client",
    "/var/spool/nullmailer",
    "/var/spool/postfix",
    "/var/spool/smtpd",
)
"""A mail server that runs on every node also delivers what is left here after a move."""
MAIL_SERVER_PATTERN = re.compile(r"(courier[\w-]*|exim4|nullmailer|opensmtpd|postfix|sendmail)[.@]")
MAILBOX_SERVERS = ("cyrus-imapd.", "dovecot.")  # These have no queue.

# The installer makes writes to other places fail, and the agent finds those in the journal.
CONFINEMENT_DROP_IN = "zz-writes-of-cluster.conf"  # With zz, it follows the operator's drop-ins.
UNCONFINED_UNITS_PATH = "/usr/local/lib/active-passive/unconfined-units"  # `check` prints this.
READ_ONLY_ERROR = "read-only file system"
CROSS_DEVICE_ERROR = "cross-device link"  # A `rename` cannot leave its place.


def is_inside_any(path: PurePath, directories: Iterable[str]) -> bool:
    """Return whether a path is one of the directories, or is below one of them."""
    return any(map(path.is_relative_to, directories))


def list_home_caches(homes: Iterable[str]) -> list[str]:
    """Return the places without an entry in some home directories."""
    return [f"{home.rstrip('/')}/{name}" for home in homes for name in HOME_CACHES]


def list_places_without_entry(units: Iterable[str], homes: Iterable[str]) -> list[str]:
    """Return the places that confined units may write to, and that the search for data skips.

    `units` has the names of the service's units. If a mail server is among them, the mail queues
    and mailboxes are the service's data.
    """
    mail_places: Sequence[str] = MAIL_PLACES
    for unit in units:
        if MAIL_SERVER_PATTERN.match(unit):
            mail_places = ()
        elif unit.startswith(MAILBOX_SERVERS):
            mail_places = [place for place in mail_places if place != "/var/mail"]
    return [*PLACES_WITHOUT_ENTRY, *mail_places, *list_home_caches(homes)]
