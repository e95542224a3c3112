"""Takes a machine out of the cluster that it has joined (deploy/cluster/join.sh)."""

import contextlib
import shutil
from pathlib import Path

from agent import ConfigError
from agent.config.release import SIGNATURE_NAMESPACE
from agent.config.settings import AgentSettings
from agent.protocol.marker import remove_markers
from agent.service.query import refresh_service_status
from agent.service.systemd import ACTIVE_TARGET, DISK_UNIT
from agent.update.install import get_apache_instance, list_boot_units
from agent.update.manifest import is_file_unmodified, list_state_files, read_owned_files
from agent.util.commands import run_logged_command
from agent.util.files import read_optional_text
from agent.util.paths import Paths

REMOVE_PORT_GUARD_COMMAND = "ip rule delete table 70080; ip route flush table 70080; true"
"""Undoes guard.sh."""

APACHE_MASKED_NOTICE = """\
apache2.service stays masked, so that no other web server starts. To end that:
    systemctl unmask apache2.service"""
LEFTOVER_PACKAGES_NOTICE = """\
These packages came when it joined, and stay: {0}.
To remove those that nothing else needs, if you don't use them yourself:
    apt-mark auto {0} && apt-get autoremove"""


def uninstall_node(paths: Paths, settings: AgentSettings) -> None:
    """Stop the agent, and delete what the cluster has made. Raises `BadInput`, `OSError`."""
    packages = read_optional_text(paths.config_dir / "joined")
    if packages is None:
        raise ConfigError("this machine was made for its cluster: delete the machine instead")
    # Asked now: the agent may be stopped, and what it has written down be old.
    if managed := refresh_service_status(paths, (ACTIVE_TARGET,)).managed_units:
        raise ConfigError(
            f"{managed[0].name} runs with the role: take it out of the cluster first"
            " (docs/running-machines.md)"
        )
    files = [
        path for path, texts in read_owned_files(paths).items() if is_file_unmodified(path, texts)
    ]
    units = [
        path.name for path in files if path.parent == paths.agent_unit.parent and path.exists()
    ]
    starting, (apache, _) = {*units} & {*list_boot_units(settings)}, get_apache_instance(settings)
    run_logged_command("systemctl", "disable", "--now", *sorted(starting), apache)
    run_logged_command("systemctl", "stop", apache, *(name for name in units if "@" not in name))
    delete_pages(paths)
    delete_paths(paths, [*files, paths.agent_unit.parent / f"{ACTIVE_TARGET}.wants/{DISK_UNIT}"])
    run_logged_command("systemctl", "daemon-reload")
    run_logged_command("sh", "-c", REMOVE_PORT_GUARD_COMMAND)
    if paths.shared_disk.exists():
        run_logged_command("chattr", "-i", str(paths.shared_disk))  # disk.py has made it so
        delete_paths(paths, [paths.shared_disk / ".owners"])
    with contextlib.suppress(OSError):  # it has checks of theirs, or health.path never made it
        (paths.config_dir / "health.d").rmdir()
    # The agent last: if something fails before, it can be run again.
    delete_paths(
        paths,
        [*paths.logfile.parent.glob("logfile.log*"), paths.runtime_dir, *list_state_files(paths)],
    )
    print_leftovers(paths, packages.split())


def delete_pages(paths: Paths) -> None:
    """Delete what the cluster's web server has served."""
    remove_markers(paths.document_root)
    front = paths.document_root / "index.html"
    if SIGNATURE_NAMESPACE in (read_optional_text(front) or ""):
        front.unlink()


def delete_paths(paths: Paths, files: list[Path]) -> None:
    """Delete these files and folders, and the cluster's own folders if they are empty then."""
    for path in files:
        if path.is_dir() and not path.is_symlink():
            shutil.rmtree(path)
        else:
            path.unlink(missing_ok=True)
    for folder in {path.parent for path in files}:
        if folder.parent == paths.agent_unit.parent or "bootstrap" in folder.name:
            with contextlib.suppress(OSError):  # others have files there
                folder.rmdir()


def print_leftovers(paths: Paths, packages: list[str]) -> None:
    """Say what is left on this machine, and how to remove it."""
    print("This machine is no node any more.")
    for folder in (paths.config_dir, paths.document_root, paths.logfile.parent):
        if folder.exists():
            print(f"{folder} stays: it has files that are not the cluster's.")
    mask = paths.agent_unit.with_name("apache2.service")
    if "apache2" in packages and mask.is_symlink():
        print(APACHE_MASKED_NOTICE)
    if packages:
        print(LEFTOVER_PACKAGES_NOTICE.format(" ".join(packages)))
