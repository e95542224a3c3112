"""Keeps the servers of newly installed packages from starting at boot.

Debian enables a server when its package is installed. One that is missing from `units` would thus
start on every node at its next reboot, each time with data of its own. Timers stay enabled, because
they do a node's housekeeping, such as rotating logs.
"""

import contextlib
from collections.abc import Iterator
from pathlib import Path

from agent.installer.tools import create_records_dir, load_record, save_record
from agent.util.files import sync_directory, write_atomic

BOOT_LINKS_RECORD = "boot_links.json"
DISABLED_SERVERS_DIR = "disabled"  # It has an empty file for each unit. dpkg_hook.sh reads it.
BOOT_LINK_PATTERNS = (
    "etc/systemd/system/default.target.wants/*.service",
    "etc/systemd/system/graphical.target.wants/*.service",
    "etc/systemd/system/multi-user.target.wants/*.service",
    "etc/systemd/system/sockets.target.wants/*.socket",
    "etc/rc[2-5].d/S*",
)


def list_boot_links(root: Path) -> set[str]:
    """Return the links that start a server at boot, relative to `root`."""
    links = (link for pattern in BOOT_LINK_PATTERNS for link in root.glob(pattern))
    return {str(link.relative_to(root)) for link in links}


def get_started_unit(link: Path) -> str:
    """Return the name of the unit that a boot link starts."""
    if link.parent.suffix == ".wants":
        return link.name
    return f"{link.name[3:]}.service"  # The link of an init script is named like S01slapd.


def remove_boot_link(link: Path) -> None:
    """Do what `systemctl disable` does, but keep the aliases, which `units` may use."""
    if link.parent.suffix == ".wants":
        link.unlink()
        print(f"{link.name} will not start at boot. It runs if `units` lists it or depends on it.")
    else:
        link.rename(link.with_name(f"K{link.name[1:]}"))  # This disables an init script.
    sync_directory(link.parent)


def disable_new_servers(root: Path) -> None:
    """Disable and record the servers that have been enabled since an installation began."""
    before = load_record(root, BOOT_LINKS_RECORD).get("before")
    if before is None:
        return
    for name in sorted(list_boot_links(root).difference(before)):
        directory = create_records_dir(root) / DISABLED_SERVERS_DIR
        directory.mkdir(exist_ok=True)
        write_atomic(directory / get_started_unit(root / name), "", sync=True)
        remove_boot_link(root / name)
    save_record(root, BOOT_LINKS_RECORD, {})


@contextlib.contextmanager
def keep_new_servers_disabled(root: Path) -> Iterator[None]:
    """Disable the servers that the block enables, or that an interrupted earlier block has."""
    before = load_record(root, BOOT_LINKS_RECORD).get("before", sorted(list_boot_links(root)))
    save_record(root, BOOT_LINKS_RECORD, {"before": before})
    try:
        yield
    finally:
        disable_new_servers(root)
