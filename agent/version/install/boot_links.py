"""Keeps the servers of newly installed packages from starting at boot.

Debian enables a server when its package is installed. One that is missing from `units` would thus
start on every node at its next reboot, each time with data of its own. Timers stay enabled, because
they do a node's housekeeping, such as rotating logs.
"""

import contextlib
from collections.abc import Iterator
from pathlib import Path

from agent.util.files import sync_directory, write_atomic
from agent.version.install.state_files import (
    create_state_dir,
    load_state_file,
    save_state_file,
)

BOOT_LINKS_STATE_FILE = "boot_links.json"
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


def get_unit_name(link: Path) -> str:
    """Return the name of the unit that a boot link starts."""
    if link.parent.suffix == ".wants":
        return link.name
    return f"{link.name[3:]}.service"  # The link of an init script is named like S01slapd.


def remove_boot_link(link: Path) -> None:
    """Keep a systemd unit or a SysV init script from starting at boot, given its enabling symlink.

    `systemctl disable` would also remove the unit's aliases, which the operator's settings may use.
    """
    if link.parent.suffix == ".wants":
        link.unlink()
        print(f"{link.name} will not start at boot. It runs if `units` lists it or depends on it.")
    else:
        link.rename(link.with_name(f"K{link.name[1:]}"))  # S01name starts, and K01name stops.
    sync_directory(link.parent)


def forbid_start_by_package_update(root: Path, unit: str) -> None:
    """Create the flag file that makes dpkg_hook.sh keep a package update from starting a unit."""
    directory = create_state_dir(root) / DISABLED_SERVERS_DIR
    directory.mkdir(exist_ok=True)
    write_atomic(directory / unit, "", sync=True)


def disable_new_servers(root: Path) -> None:
    """Disable the servers that Debian has enabled when it installed their packages.

    A server is new if the symlink that enables it is missing from the list that was saved before
    apt ran. Without such a list, no installation is unfinished, and there is nothing to do.
    """
    links_before_apt = load_state_file(root, BOOT_LINKS_STATE_FILE).get("before")
    if links_before_apt is None:
        return
    for name in sorted(list_boot_links(root).difference(links_before_apt)):
        link = root / name
        forbid_start_by_package_update(root, get_unit_name(link))
        remove_boot_link(link)
    save_state_file(root, BOOT_LINKS_STATE_FILE, {})


@contextlib.contextmanager
def keep_new_servers_disabled(root: Path) -> Iterator[None]:
    """Wrap a package installation, and afterwards disable the systemd services that it enabled.

    Debian enables them by default, so they would start at boot on passive nodes too.
    """
    state = load_state_file(root, BOOT_LINKS_STATE_FILE)
    # If a power cut has interrupted an earlier block, its list of symlinks still applies.
    links_before_apt = state.get("before", sorted(list_boot_links(root)))
    save_state_file(root, BOOT_LINKS_STATE_FILE, {"before": links_before_apt})
    try:
        yield
    finally:
        disable_new_servers(root)
