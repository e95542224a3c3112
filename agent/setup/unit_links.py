"""Makes a version keep exactly the units that its setup script enables.

`systemctl enable` leaves no trace if a unit is enabled already. So the links that earlier scripts
have created are set aside while the script runs, and those that it does not create again are
deleted. systemd also follows the links that are set aside, so the agent still knows all units of
the service. But for `systemctl enable` and `systemctl is-enabled`, they do not count.

A link is named by its path in the unit directory, as in `active.target.wants/web.service`.
"""

import contextlib
from pathlib import Path

from agent.setup.state import SetupPaths, read_lines, write_lines
from agent.util.files import write_atomic
from agent.util.paths import DROPPED_DROP_IN
from agent.util.programs import run_program
from agent.util.systemctl import run_systemd_command

DROPPED_DROP_IN_TEXT = """\
# An earlier version of the application enabled this unit. It must not start on a passive node.
[Unit]
PartOf=active.target
ConditionPathExists=/run/bootstrap/starts
"""


def get_linked_unit(link: str) -> str:
    """Return the name of the unit that a link enables."""
    return link.partition("/")[2]


def list_links(paths: SetupPaths, pattern: str) -> set[str]:
    """Return the links in those subdirectories of the unit directory that match a pattern."""
    entries = paths.unit_dir.glob(f"{pattern}/*")
    return {f"{entry.parent.name}/{entry.name}" for entry in entries if entry.is_symlink()}


def list_recorded_units(paths: SetupPaths) -> set[str]:
    """Return the units that the agent has found to belong to the service."""
    return {line.partition(" ")[0] for line in read_lines(paths.managed_units)}


def is_link_of_application(paths: SetupPaths, link: str) -> bool:
    """Return whether a link belongs neither to the cluster nor to a package."""
    unit = get_linked_unit(link)
    # A unit with this drop-in, such as Apache, works for the cluster and runs on every node.
    if unit == "active-disk.service" or (paths.unit_dir / f"{unit}.d/bootstrap.conf").exists():
        return False
    return not (paths.package_links_dir / link).exists()


def list_service_links(paths: SetupPaths) -> set[str]:
    """Return the application's links under active.target and under the units of the service."""
    links = list_links(paths, "*.wants") | list_links(paths, "*.requires")
    enabled_units = {get_linked_unit(link) for link in links if link.startswith("active.target.")}
    owners = {"active.target", *enabled_units, *list_recorded_units(paths)}
    # The agent may not have seen a server yet that wants an enabled unit, such as its monitor.
    owners |= {
        Path(link).parent.stem
        for link in links
        if get_linked_unit(link) in enabled_units and ".service." in link.partition("/")[0]
    }
    return {
        link
        for link in links
        if Path(link).parent.stem in owners and is_link_of_application(paths, link)
    }


def record_new_links(paths: SetupPaths) -> None:
    """Add the links that the last attempt has created to the record of enabled links."""
    new_links = list_service_links(paths) - set(read_lines(paths.other_links))
    write_lines(paths.enabled_links, [*read_lines(paths.enabled_links), *new_links])
    paths.other_links.unlink(missing_ok=True)


def move_link(link: str, source_dir: Path, target_dir: Path) -> None:
    """Move a link from one unit directory to another."""
    (target_dir / link).parent.mkdir(parents=True, exist_ok=True)
    (source_dir / link).replace(target_dir / link)


def remove_file_and_empty_parent(path: Path) -> None:
    """Delete a file, and its directory if that holds nothing else."""
    path.unlink(missing_ok=True)
    with contextlib.suppress(OSError):
        path.parent.rmdir()


def mark_as_dropped(paths: SetupPaths, unit: str) -> None:
    """Keep a unit from starting on a passive node after it has left the service.

    generator.sh guards a unit only as long as it belongs to the service, so this drop-in takes
    over. It also tells the agent not to start the unit (agent/service/dropped_units.py).
    """
    drop_in = paths.dropped_units_dir / f"{unit}.d" / DROPPED_DROP_IN
    drop_in.parent.mkdir(parents=True, exist_ok=True)
    write_atomic(drop_in, DROPPED_DROP_IN_TEXT)


def set_enabled_links_aside(paths: SetupPaths) -> None:
    """Move the links that earlier setup scripts have created, and record which links remain."""
    for link in read_lines(paths.enabled_links):
        if not (paths.unit_dir / link).is_symlink():
            continue
        unit = get_linked_unit(link)
        # A unit that the service merely shares with the system, such as Docker, runs on every node.
        if link.startswith("active.target.") or unit in list_recorded_units(paths):
            mark_as_dropped(paths, unit)
        move_link(link, paths.unit_dir, paths.dropped_units_dir)
    write_lines(paths.other_links, list_links(paths, "*"))


def restore_enabled_links(paths: SetupPaths) -> None:
    """Move the links back, because a version that fails does not decide which units remain."""
    for link in read_lines(paths.enabled_links):
        is_aside = (paths.dropped_units_dir / link).is_symlink()
        if is_aside and not (paths.unit_dir / link).is_symlink():
            move_link(link, paths.dropped_units_dir, paths.unit_dir)


def is_unit_missing(unit: str) -> bool:
    """Return whether systemd says that a unit has no file. Without an answer, it may have one."""
    query = ("systemctl", "show", "--property=LoadState", "--value", "--", unit)
    with contextlib.suppress(OSError):
        return run_systemd_command(*query).strip() == "not-found"
    return False


def finish_link_changes(paths: SetupPaths) -> None:
    """Delete the links that are still aside, and unmark the units that are enabled or gone."""
    recorded_links = set(read_lines(paths.enabled_links))
    for link in recorded_links:
        remove_file_and_empty_parent(paths.dropped_units_dir / link)
    service_links = list_service_links(paths)
    write_lines(paths.enabled_links, service_links & recorded_links)
    drop_ins = list(paths.dropped_units_dir.glob(f"*.d/{DROPPED_DROP_IN}"))
    if not drop_ins:
        return
    # generator.sh must guard a unit before its drop-in goes.
    run_program("systemctl", "daemon-reload")
    enabled_units = {get_linked_unit(link) for link in service_links}
    for drop_in in drop_ins:
        unit = drop_in.parent.stem
        if unit in enabled_units or is_unit_missing(unit):
            remove_file_and_empty_parent(drop_in)
    run_program("systemctl", "daemon-reload")
