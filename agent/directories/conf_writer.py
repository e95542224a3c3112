"""Write directories.conf, in which a node lists the directories to mount from the shared disk.

The file is a drop-in for active-disk.service. Older agents know nothing of these directories, and
replace disk.py. They leave the drop-in alone, and it runs a copy of this program. So the service
keeps its directories after the cluster has gone back to an older agent.
"""

import sys
from collections.abc import Iterable
from pathlib import Path

from agent.directories.conf import (
    DEPENDENCY_SETTING,
    DIRECTORIES_CONF_PATH,
    DIRECTORY_SETTING,
    STALE_LOCAL_COPY_SETTING,
    DirectoriesConf,
    read_directories_conf,
)
from agent.directories.layout import PROGRAM_PATH
from agent.disk.filesystem import run_disk_command
from agent.disk.locks import lock_directory
from agent.util.files import sync_directory, write_atomic

PROGRAM_COPY_PATH = Path("/etc/bootstrap/disk-directories.py")
RELOAD_TIMEOUT_SECONDS = 90

DIRECTORIES_CONF_TEMPLATE = """\
# Written by `disk.py bind` (docs/disk.md). Do not edit or delete this file: without it, an older
# agent would start the service with this node's stale directories.
[Unit]
{settings}
[Service]
ExecStartPre=/usr/bin/python3 -B {program} mount-directories
ExecStopPost=
ExecStopPost=/usr/bin/python3 -B {program} leave
"""


def format_mount_unit_name(directory: Path) -> str:
    """Return the name of a directory's mount unit, as `systemd-escape --path` would build it."""
    # Of the characters that a shared directory's path may have, systemd escapes only these two.
    escaped = str(directory).replace("-", r"\x2d").replace("+", r"\x2b")
    return escaped.removeprefix("/").replace("/", "-") + ".mount"


def render_directories_conf(conf: DirectoriesConf) -> str:
    """Return the text of the systemd drop-in that lists the directories to bind-mount."""
    lines = []
    for directory in sorted(conf.directories):
        lines.append(f"{DIRECTORY_SETTING}{directory}\n")
        # Without this order, a shutdown would unmount the directory while the service still runs.
        lines.append(f"After={format_mount_unit_name(directory)}\n")
    lines += [f"{STALE_LOCAL_COPY_SETTING}{path}\n" for path in sorted(conf.stale_local_copies)]
    lines += [f"{DEPENDENCY_SETTING}{unit}\n" for unit in sorted(conf.dependency_units)]
    return DIRECTORIES_CONF_TEMPLATE.format(settings="".join(lines), program=PROGRAM_COPY_PATH)


def reload_systemd() -> None:
    """Make systemd read the unit files again."""
    run_disk_command("systemctl", "daemon-reload", timeout_seconds=RELOAD_TIMEOUT_SECONDS)


def update_program_copy() -> None:
    """Save the running program under a second name, which a downgrade does not overwrite."""
    program = Path(sys.argv[0]).read_bytes()
    if not PROGRAM_COPY_PATH.exists() or PROGRAM_COPY_PATH.read_bytes() != program:
        write_atomic(PROGRAM_COPY_PATH, program, sync=True)


def save_directories_conf(conf: DirectoriesConf) -> None:
    """Write the systemd drop-in directories.conf durably, or delete it if it lists no directory."""
    drop_in_dir = DIRECTORIES_CONF_PATH.parent
    if conf.directories:
        drop_in_dir.mkdir(exist_ok=True)
        sync_directory(drop_in_dir.parent)
        write_atomic(DIRECTORIES_CONF_PATH, render_directories_conf(conf), sync=True)
    else:
        DIRECTORIES_CONF_PATH.unlink()
        sync_directory(drop_in_dir)


def update_directories_conf(
    *,
    remove: Iterable[Path] = (),
    add: Iterable[Path] = (),
    add_as_stale: Iterable[Path] = (),
    dependency_units: frozenset[str] | None = None,
) -> None:
    """Edit directories.conf, the systemd drop-in that lists what to mount from the shared disk.

    Removals are applied before additions. `add_as_stale` adds directories like `add`, and also
    records that their data has moved to the shared disk, so that this node's own copies are stale.
    `dependency_units`, if given, replaces the list of units that must start after the mounts.
    """
    with lock_directory(PROGRAM_PATH.parent):
        old = read_directories_conf()
        stale_local_copies = old.stale_local_copies.difference(remove).union(add_as_stale)
        new = DirectoriesConf(
            directories=old.directories.difference(remove).union(add, stale_local_copies),
            stale_local_copies=stale_local_copies,
            dependency_units=old.dependency_units if dependency_units is None else dependency_units,
        )
        if not old.directories and not new.directories:
            return  # Without directories there is no drop-in, and no mount for units to wait for.
        if new.directories:
            # The drop-in runs its own copy of disk.py, because a downgrade replaces the original.
            update_program_copy()
        if new == old:
            return
        save_directories_conf(new)
    reload_systemd()
    if not new.directories:
        PROGRAM_COPY_PATH.unlink(missing_ok=True)
