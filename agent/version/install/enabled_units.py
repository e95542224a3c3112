"""Keeps only those units enabled that the latest setup script has enabled.

`systemctl enable` creates a symlink such as `active.target.wants/web.service`, and leaves no trace
if the symlink exists already. So the symlinks of earlier scripts are moved away before a script
runs, and those that it does not create again are deleted afterwards.

They are moved to /etc/systemd/system.control. systemd also follows the symlinks there, so the agent
still knows all units of the service. But `systemctl enable` and `is-enabled` ignore that directory.
"""

import contextlib
from collections.abc import Iterable
from pathlib import Path

from agent.util.files import write_atomic
from agent.util.paths import DROPPED_DROP_IN
from agent.util.programs import run_program
from agent.version.install.setup_state import SetupPaths, read_lines, write_lines

QUERY_TIMEOUT_SECONDS = 5
DROPPED_DROP_IN_TEXT = """\
# An earlier version of the application enabled this unit. It must not start on a passive node.
[Unit]
PartOf=active.target
ConditionPathExists=/run/bootstrap/starts
"""


def get_wanting_unit(symlink: Path) -> str:
    """Return `a.target` for the symlink `a.target.wants/b.service`."""
    return symlink.parent.stem


def read_symlink_list(list_file: Path) -> set[Path]:
    """Return the symlinks that a file lists. Their paths are relative to /etc/systemd/system."""
    return set(map(Path, read_lines(list_file)))


def write_symlink_list(list_file: Path, symlinks: Iterable[Path]) -> None:
    """Replace a file with a list of symlinks, one on each line."""
    write_lines(list_file, map(str, symlinks))


def glob_unit_symlinks(paths: SetupPaths, pattern: str) -> set[Path]:
    """Return the symlinks in /etc/systemd/system that match a pattern, as relative paths."""
    matches = paths.unit_dir.glob(pattern)
    return {path.relative_to(paths.unit_dir) for path in matches if path.is_symlink()}


def read_active_only_units(paths: SetupPaths) -> set[str]:
    """Return the units that the agent runs only on the active node."""
    return {line.partition(" ")[0] for line in read_lines(paths.managed_units)}


def is_enabled_by_cluster_or_package(paths: SetupPaths, symlink: Path) -> bool:
    """Return whether the cluster or a Debian package has created a `.wants` symlink."""
    unit = symlink.name
    # A unit with this drop-in, such as Apache, works for the cluster and runs on every node.
    if unit == "active-disk.service" or (paths.unit_dir / f"{unit}.d/bootstrap.conf").exists():
        return True
    return (paths.package_symlinks_dir / symlink).exists()


def list_service_symlinks(paths: SetupPaths) -> set[Path]:
    """Return the `.wants`, `.requires` and `.upholds` symlinks that enable units of the service.

    These are the symlinks by which active.target, or a unit of the service, pulls in another unit.
    Those that the cluster itself or a Debian package has created are left out.
    """
    symlinks = {
        link
        for suffix in ("wants", "requires", "upholds")
        for link in glob_unit_symlinks(paths, f"*.{suffix}/*")
    }
    enabled_units = {link.name for link in symlinks if get_wanting_unit(link) == "active.target"}
    service_units = {"active.target", *enabled_units, *read_active_only_units(paths)}
    # A server also belongs to the service if it wants an enabled unit. For example, a database
    # wants its health check, and may be too new to be in the agent's list of active-only units.
    for link in symlinks:
        if link.name in enabled_units and get_wanting_unit(link).endswith(".service"):
            service_units.add(get_wanting_unit(link))
    return {
        link
        for link in symlinks
        if get_wanting_unit(link) in service_units
        and not is_enabled_by_cluster_or_package(paths, link)
    }


def record_units_enabled_by_script(paths: SetupPaths) -> None:
    """Add the symlinks that the last setup script has created to those of earlier scripts."""
    created = list_service_symlinks(paths) - read_symlink_list(paths.symlinks_before_script)
    earlier = read_symlink_list(paths.symlinks_of_scripts)
    write_symlink_list(paths.symlinks_of_scripts, earlier | created)
    paths.symlinks_before_script.unlink(missing_ok=True)


def move_symlink(symlink: Path, source_dir: Path, target_dir: Path) -> None:
    """Move a symlink from one of systemd's unit directories to another."""
    (target_dir / symlink).parent.mkdir(parents=True, exist_ok=True)
    (source_dir / symlink).replace(target_dir / symlink)


def remove_file_and_empty_parent(path: Path) -> None:
    """Delete a file, and its directory if that holds nothing else."""
    path.unlink(missing_ok=True)
    with contextlib.suppress(OSError):
        path.parent.rmdir()


def forbid_start_on_passive_node(paths: SetupPaths, unit: str) -> None:
    """Give a unit a drop-in that keeps it from starting on a passive node, even when disabled.

    generator.sh adds the same condition, but only as long as a unit belongs to the service. The
    drop-in also tells the agent not to start the unit (agent/service/dropped_units.py).
    """
    drop_in = paths.dropped_units_dir / f"{unit}.d" / DROPPED_DROP_IN
    drop_in.parent.mkdir(parents=True, exist_ok=True)
    write_atomic(drop_in, DROPPED_DROP_IN_TEXT)


def disable_units_of_earlier_scripts(paths: SetupPaths) -> None:
    """Undo each `systemctl enable` of earlier setup scripts, to see what the next script enables.

    The `.wants` symlinks are moved to `dropped_units_dir` instead of being deleted, so that they
    can be restored if the next script fails.
    """
    for symlink in read_symlink_list(paths.symlinks_of_scripts):
        if not (paths.unit_dir / symlink).is_symlink():
            continue
        unit = symlink.name
        # A disabled unit can still be started as a dependency or by hand. That is fine for one that
        # runs on every node, such as Docker, but not for one that is meant for the active node.
        if get_wanting_unit(symlink) == "active.target" or unit in read_active_only_units(paths):
            forbid_start_on_passive_node(paths, unit)
        move_symlink(symlink, paths.unit_dir, paths.dropped_units_dir)
    # Any symlink that is not in this list afterwards is the work of the next script.
    write_symlink_list(paths.symlinks_before_script, glob_unit_symlinks(paths, "*/*"))


def reenable_units_of_earlier_scripts(paths: SetupPaths) -> None:
    """Restore the symlinks that `disable_units_of_earlier_scripts` has moved away."""
    for symlink in read_symlink_list(paths.symlinks_of_scripts):
        was_moved = (paths.dropped_units_dir / symlink).is_symlink()
        if was_moved and not (paths.unit_dir / symlink).is_symlink():
            move_symlink(symlink, paths.dropped_units_dir, paths.unit_dir)


def delete_moved_symlinks(paths: SetupPaths) -> None:
    """Delete the symlinks that are still moved away, and drop missing ones from the list."""
    listed = read_symlink_list(paths.symlinks_of_scripts)
    for symlink in listed:
        remove_file_and_empty_parent(paths.dropped_units_dir / symlink)
    write_symlink_list(paths.symlinks_of_scripts, listed & list_service_symlinks(paths))


def is_unit_missing(unit: str) -> bool:
    """Return whether systemd says that a unit has no file. Without an answer, it may have one."""
    query = ("systemctl", "show", "--property=LoadState", "--value", "--", unit)
    with contextlib.suppress(OSError):
        output = run_program(*query, timeout_seconds=QUERY_TIMEOUT_SECONDS, capture_stdout=True)
        return output.strip() == "not-found"
    return False


def remove_unneeded_start_conditions(paths: SetupPaths) -> None:
    """Undo `forbid_start_on_passive_node` for the units that are enabled again or no longer exist.

    An enabled unit needs no such drop-in, because our systemd generator adds the same condition.
    """
    drop_ins = list(paths.dropped_units_dir.glob(f"*.d/{DROPPED_DROP_IN}"))
    if not drop_ins:
        return
    enabled_units = {symlink.name for symlink in list_service_symlinks(paths)}
    # A reload runs the generator. It must add its condition before the drop-in is deleted.
    run_program("systemctl", "daemon-reload")
    for drop_in in drop_ins:
        unit = drop_in.parent.name.removesuffix(".d")
        if unit in enabled_units or is_unit_missing(unit):
            remove_file_and_empty_parent(drop_in)
    run_program("systemctl", "daemon-reload")
