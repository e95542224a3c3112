"""Removes the agent from a machine that was added with deploy/cluster/join.sh."""

import contextlib
import shutil
from pathlib import Path

from agent import ConfigError
from agent.config.release import SIGNATURE_NAMESPACE
from agent.config.settings import AgentSettings
from agent.directories.conf import DIRECTORIES_CONF_PATH, read_directories_conf
from agent.protocol.marker import remove_markers
from agent.service.dropped_units import list_dropped_units
from agent.service.query import refresh_service_status
from agent.service.systemd import ACTIVE_TARGET, DISK_UNIT
from agent.update.created_files import is_file_unmodified, list_state_files, read_owned_files
from agent.update.install_agent import get_apache_instance, list_boot_units
from agent.update.render_files import DEDICATED_APACHE_UNUSED_DIRS
from agent.util.bounded_commands import run_logged_command
from agent.util.files import read_optional_text
from agent.util.paths import DROPPED_DROP_IN, Paths

REMOVE_PORT_GUARD_COMMAND = "ip rule delete table 70080; ip route flush table 70080; true"
"""This removes the routing rule and table that guard.sh creates."""

# disk.py keeps this copy of itself while the node has shared directories.
DISK_PROGRAM_COPY_NAME = "disk-directories.py"

APACHE_MASKED_NOTICE = """\
apache2.service is still masked, so that Apache does not start unexpectedly. To unmask the unit:
    systemctl unmask apache2.service"""
LEFTOVER_PACKAGES_NOTICE = """\
These packages were installed when the machine joined the cluster, and were kept: {packages}.
If you do not use them, this command removes those that no other package needs:
    apt-mark auto {packages} && apt-get autoremove"""


def uninstall_node(paths: Paths, settings: AgentSettings) -> None:
    """Stop the agent and delete the cluster's files. Raises `ConfigError` or `OSError`.

    This works only on an existing machine that joined through join.sh, which lists the packages
    that it installed in the file `joined`. Installed files that the operator has edited are kept.
    """
    packages = read_optional_text(paths.config_dir / "joined")
    if packages is None:
        raise ConfigError(
            "uninstall works only on a machine that was added with `active-passive join`."
            " This machine was created for the cluster, so delete the machine instead"
        )
    require_no_shared_directories(paths)
    # systemd is queried directly, because the records of a stopped agent may be stale.
    managed = refresh_service_status(paths, (ACTIVE_TARGET,)).managed_units or ()
    # Refuse while any unit is still tied to `active.target`. Units that the version no longer
    # enables (dropped) do not count, and neither does the cluster's own unit for the shared disk.
    joined = {unit.name for unit in managed if unit.pulled_in_by in (None, ACTIVE_TARGET)}
    if remaining := joined - list_dropped_units(paths) - {DISK_UNIT}:
        raise ConfigError(
            f"{min(remaining)} is still managed by the cluster. Remove the unit from"
            " active.target before you uninstall (see docs/running-machines.md)"
        )
    files = [
        path
        for path, digests in read_owned_files(paths).items()
        if is_file_unmodified(path, digests)
    ]
    units = [
        path.name for path in files if path.parent == paths.agent_unit.parent and path.exists()
    ]
    boot_units = set(units) & set(list_boot_units(settings))
    apache, _ = get_apache_instance(settings)
    run_logged_command("systemctl", "disable", "--now", *sorted(boot_units), apache)
    # Template units, which have "@" in their names, cannot be stopped themselves.
    run_logged_command("systemctl", "stop", apache, *(name for name in units if "@" not in name))
    delete_pages(paths)
    delete_paths(paths, list(paths.dropped_units_dir.glob(f"*.d/{DROPPED_DROP_IN}")))
    delete_paths(paths, [*files, paths.agent_unit.parent / f"{ACTIVE_TARGET}.wants/{DISK_UNIT}"])
    delete_paths(paths, [get_directories_conf(paths), paths.config_dir / DISK_PROGRAM_COPY_NAME])
    run_logged_command("systemctl", "daemon-reload")
    # Remove the routing rule that keeps ordinary users from connecting to the nodes' cluster port.
    run_logged_command("sh", "-c", REMOVE_PORT_GUARD_COMMAND)
    if paths.shared_disk.exists():
        run_logged_command("chattr", "-i", str(paths.shared_disk))  # disk.py made it immutable.
        # disk.py records the owners of the service's files in this file.
        delete_paths(paths, [paths.shared_disk / ".owners"])
    with contextlib.suppress(OSError):  # It may hold the operator's checks, or not exist.
        (paths.config_dir / "health.d").rmdir()
    for directory in DEDICATED_APACHE_UNUSED_DIRS:
        with contextlib.suppress(OSError):  # It may hold somebody's files, or not exist.
            Path(paths.root, directory).rmdir()
    delete_paths(
        paths,
        # The state files include loader.py. It goes last, so that a failed uninstall can be rerun.
        [*paths.logfile.parent.glob("logfile.log*"), paths.runtime_dir, *list_state_files(paths)],
    )
    print_leftovers(paths, packages.split())


def get_directories_conf(paths: Paths) -> Path:
    """Return the path of the file that lists the node's shared directories."""
    return Path(paths.root, DIRECTORIES_CONF_PATH.relative_to("/"))


def require_no_shared_directories(paths: Paths) -> None:
    """Raise `ConfigError` if the node mounts directories from the shared disk.

    Without the agent, nothing mounts them, so the service would start with stale local data.
    """
    directories = ", ".join(map(str, sorted(read_directories_conf(paths.root).directories)))
    if directories:
        raise ConfigError(
            f"cannot uninstall the agent, because it mounts {directories} from the shared disk."
            " After an uninstall, the service would start with stale local data."
            ' First follow "Take a directory off the disk" in docs/disk.md.'
            " If this machine will never run the service again, run `systemctl stop loader.timer`,"
            f" delete {get_directories_conf(paths)}, and try again"
        )


def delete_pages(paths: Paths) -> None:
    """Delete the heartbeat pages, and index.html if it is the cluster's."""
    remove_markers(paths.document_root)
    index_path = paths.document_root / "index.html"
    if SIGNATURE_NAMESPACE in (read_optional_text(index_path) or ""):
        index_path.unlink()


def delete_paths(paths: Paths, files: list[Path]) -> None:
    """Delete files and directories, and any of the cluster's directories left empty."""
    for path in files:
        if path.is_dir() and not path.is_symlink():
            shutil.rmtree(path)
        else:
            path.unlink(missing_ok=True)
    for directory in {path.parent for path in files}:
        # The cluster's directories are those named after "bootstrap", and systemd's drop-in and
        # .wants directories.
        if directory.parent == paths.agent_unit.parent or "bootstrap" in directory.name:
            with contextlib.suppress(OSError):  # The directory still holds other files.
                directory.rmdir()


def print_leftovers(paths: Paths, packages: list[str]) -> None:
    """Print which directories and packages remain after uninstalling, and how to remove them."""
    print("The agent was uninstalled. This machine is no longer a cluster node.")
    for directory in (paths.config_dir, paths.document_root, paths.logfile.parent):
        if directory.exists():
            print(f"Kept {directory}, which contains files that the cluster did not create.")
    mask = paths.agent_unit.with_name("apache2.service")
    if "apache2" in packages and mask.is_symlink():
        print(APACHE_MASKED_NOTICE)
    if packages:
        print(LEFTOVER_PACKAGES_NOTICE.format(packages=" ".join(packages)))
