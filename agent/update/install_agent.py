"""Installs a node's scripts, units and Apache configuration, at first boot and on updates.

On a running node, the rollback mechanism is installed and tested first. The new files are then on
trial: the old ones are restored unless two runs of the agent succeed. The first of these runs
rehearses what an active node needs.
"""

import contextlib
import os
import shutil
import tempfile
from collections.abc import Mapping
from pathlib import Path

from agent import BusyError, ConfigError
from agent.config.nodes_info import read_nodes
from agent.config.release import SIGNATURE_NAMESPACE, Release
from agent.config.settings import (
    AgentSettings,
    Delivery,
    format_setting_value,
    list_shared_settings,
    split_conf_line,
    strip_conf_line,
)
from agent.config.timing import BASE_TIMING_SETTINGS, timing_settings
from agent.protocol.state_store import load_state
from agent.service.loaded_units import LOADED_UNITS
from agent.service.query import refresh_service_status
from agent.service.records import known_units
from agent.service.service_status import INACTIVE_STATES
from agent.update.agent_trial import save_rollback_snapshot
from agent.update.created_files import find_file_conflict, read_owned_files, update_manifest
from agent.update.embedded_files import EMBEDDED_FILES
from agent.update.render_files import (
    DEDICATED_APACHE_DIR,
    GENERATOR_PATH,
    list_node_units,
    pack_node_programs,
    render_node_files,
)
from agent.util.bounded_commands import run_command, run_logged_command
from agent.util.files import hash_file, read_optional_text, write_atomic
from agent.util.http_types import RequestError
from agent.util.paths import Paths
from agent.util.systemctl import run_systemd_command
from agent.version.install.description import CHECK_PROGRAM_NAME, INSTALLER_NAME

# With a glob, systemctl skips chrony if it is not running.
CHRONY_UNIT_GLOB = "chrony.servic[e]"
# Installation needs its own unit, because loader.service may not write these files.
INSTALLER_UNIT = "renew.service"
# This maps each path to its wanted text, or to "" if the file is to be deleted.
FileContents = dict[Path, str]


def find_outdated_files(
    paths: Paths, settings: AgentSettings, release: Release | None
) -> FileContents:
    """Return the files that need to change, each with its new text, or "" to delete it.

    This includes loader.conf if the release has different timing or service settings. Nodes get new
    timing one after another. That is safe, because each node tells its peers how long its own votes
    last.
    """
    current_settings = timing_settings(settings.timing) | vars(settings)
    rollout_names = (*BASE_TIMING_SETTINGS, *list_shared_settings(Delivery.ROLLOUT))
    overrides = release.settings.select(rollout_names) if release else {}
    if release and "stop_seconds" in release.file_settings:
        # No value expresses this default, so a release lacks the setting once its line is deleted.
        overrides.setdefault("stop_seconds", None)
    period_seconds = overrides.get("period_seconds", settings.timing.period_seconds)
    nodes = release.nodes if release else read_nodes(paths)
    texts = render_node_files(period_seconds, settings.cluster_port, settings.bootstrap_url, nodes)
    wanted = {Path(paths.root, name[1:]): text for name, text in texts.items()}
    if any(current_settings[name] != value for name, value in overrides.items()):
        conf = read_optional_text(paths.loader_conf) or ""
        wanted[paths.loader_conf] = replace_conf_values(conf, overrides)

    # The manifest lists the files that the cluster created. Only those may be deleted.
    owned = read_owned_files(paths)
    obsolete = [path for path in owned if path not in wanted and path.exists()]
    changed = {}
    for path, text in wanted.items():
        # A correct file must still enter the manifest, or the next release could not replace it.
        if path not in owned or read_optional_text(path) != text:
            changed[path] = text
    return changed | dict.fromkeys(obsolete, "")


def replace_conf_values(conf: str, values: Mapping[str, float | str | None]) -> str:
    """Return the text of a `loader.conf` with the given settings replaced or added.

    Existing lines for these settings are removed, and the new values are appended at the end. The
    value None only removes a setting.
    """
    kept = [line for line in conf.split("\n") if split_conf_line(line)[0].lower() not in values]
    lines = ["\n".join(kept).rstrip()]
    # A file that contains only comments has no section header yet.
    if "[loader]" not in map(strip_conf_line, kept):
        lines.append("[loader]")
    for name, value in values.items():
        if value is not None:
            lines.append(f"{name} = {format_setting_value(value)}")
    return "\n".join(lines) + "\n"


def apply_file_changes(files: FileContents) -> None:
    """Write each file atomically, or delete it if its text is empty. Raises `OSError`."""
    for path, text in files.items():
        if not text:
            path.unlink(missing_ok=True)
            if path.parent.suffix == ".d":
                with contextlib.suppress(OSError):  # The operator may have drop-ins there too.
                    path.parent.rmdir()
            continue
        path.parent.mkdir(parents=True, exist_ok=True)
        # The systemd generator is the only file that has to be executable.
        write_atomic(path, text, sync=True, mode=0o755 if GENERATOR_PATH in str(path) else 0o644)


def install_rollback_files(paths: Paths, changed: FileContents) -> None:
    """Install the rollback script and units, and test that they work. Raises `OSError`.

    If an update is not confirmed in time, undo.timer runs undo.sh, which restores the files in the
    rollback list. This has to work before any other file is changed.
    """
    rollback_files = {path: text for path, text in changed.items() if path.name.startswith("undo.")}
    update_manifest(paths, rollback_files)
    apply_file_changes(rollback_files)
    run_logged_command("systemctl", "daemon-reload")
    run_logged_command("systemctl", "--root=/", "enable", "undo.timer")
    # From here on, the timer rolls back an installation that a power cut has interrupted.
    run_logged_command("systemctl", "restart", "undo.timer")
    # The test rolls back a single unchanged file. undo.sh deletes the list when it succeeds.
    save_rollback_snapshot(paths, [paths.installed_flag], "undo.timer", "")
    try:
        run_logged_command("systemctl", "start", "undo.service")
        if paths.rollback_list.exists():
            raise OSError("the rollback test failed: undo.service did not restore the test file")
    finally:
        paths.rollback_list.unlink(missing_ok=True)


def write_index_page(paths: Paths) -> None:
    """Write the cluster's index.html, unless the service has provided its own."""
    index_path = paths.document_root / "index.html"
    page = read_optional_text(index_path)
    # The cluster's own page and Apache's default page are recognized by their text.
    if page is None or SIGNATURE_NAMESPACE in page or "Default Page: It works" in page:
        write_atomic(index_path, EMBEDDED_FILES["index.html"])


def get_apache_instance(settings: AgentSettings) -> tuple[str, str]:
    """Return the unit name and configuration directory of the Apache that the agent uses."""
    if settings.cluster_port == 80:
        return "apache2.service", "/etc/apache2"
    return "apache2@bootstrap.service", DEDICATED_APACHE_DIR


def find_apache_config_error(settings: AgentSettings, config_dir: str = "") -> str | None:
    """Run Apache's configuration test, and return an error message, or None if it passes.

    The installed configuration is tested unless `config_dir` names another directory.
    """
    _, installed_dir = get_apache_instance(settings)
    template = "APACHE_CONFDIR={} apache2ctl configtest"
    command = template.format(config_dir or installed_dir)
    try:
        exit_code, _ = run_command(["/bin/sh", "-c", command], timeout_seconds=30)
    except RequestError as error:
        return f"could not test the Apache configuration: {error}"
    if exit_code == 0:
        return None
    test_command = template.format(installed_dir)
    return f"the Apache configuration is invalid; to see why, run `env {test_command}`"


def find_staged_apache_error(
    paths: Paths, settings: AgentSettings, changed: FileContents
) -> str | None:
    """Test the changes on a copy of Apache's configuration, and return the error, or None."""
    _, config_dir = get_apache_instance(settings)
    installed_dir = Path(paths.root, config_dir[1:])
    with tempfile.TemporaryDirectory() as temp_dir:
        staged_dir = Path(temp_dir, installed_dir.name)
        # The copy consists of symlinks. A changed file replaces its link, not the original.
        shutil.copytree(installed_dir, staged_dir, symlinks=True, copy_function=os.symlink)
        staged_files = {
            staged_dir / path.relative_to(installed_dir): text
            for path, text in changed.items()
            if path.is_relative_to(installed_dir)
        }
        apply_file_changes(staged_files)
        if not find_apache_config_error(settings, str(staged_dir)):
            return None
    # The release is only to blame if the installed configuration passes the test.
    existing_error = find_apache_config_error(settings, str(installed_dir))
    if existing_error:
        return existing_error
    return "the release would make the Apache configuration invalid; publish a different version"


def try_begin_file_trial(
    paths: Paths, settings: AgentSettings, changed: FileContents, units: list[str]
) -> bool:
    """Prepare the rollback of files about to change, and return whether installing may go on.

    The new files will be on trial: they are rolled back unless the agent works with them. `units`
    are the units that the change will restart.

    Raises `BusyError` if the node is active or runs the service. A conflicting file or an Apache
    error also raises `BusyError`, so that the caller logs it. If the same problem was reported last
    time, the result is False instead.
    """
    if load_state(paths, settings.timing).has_role or paths.probe.exists():
        raise BusyError(
            "cannot update the agent's scripts and systemd units while this node is active"
        )
    LOADED_UNITS.keep(paths)  # The agent, which otherwise sees to that, has exited.
    if refresh_service_status(paths, known_units(paths)).state not in INACTIVE_STATES:
        raise BusyError(
            "cannot update the agent's scripts and systemd units while the service is running"
        )
    apache, _ = get_apache_instance(settings)
    conflict = find_file_conflict(paths, changed)
    blocker = str(conflict) if conflict else None
    if not blocker and apache in units:
        # A rollback would not bring back an Apache that can't restart.
        blocker = find_staged_apache_error(paths, settings, changed)
    # Every run retries, and status.json shows the blocker, so the journal only needs it once.
    previous_blocker = read_optional_text(paths.install_blocker)
    write_atomic(paths.install_blocker, blocker or "")
    if not blocker:
        begin_file_trial(paths, changed, units)
        return True
    if blocker != previous_blocker:
        raise BusyError(f"cannot update the agent's scripts and systemd units: {blocker}")
    return False


def begin_file_trial(paths: Paths, changed: FileContents, units: list[str]) -> None:
    """Back up the files about to change, and start the timer that would roll them back.

    The timer restores the backup unless the agent shows in time that it works with the new files.
    That time is the trial. `units` are the systemd units that the change will restart.
    """
    install_rollback_files(paths, changed)
    added = {path.name for path in changed if not path.exists()}
    # A rollback restarts the same units, without the new ones and with those that the change
    # removes.
    old_units = [name for name in units if name not in added] + list_obsolete_boot_units(changed)
    files = [*changed, *list_unit_symlinks(paths, changed), paths.manifest]
    # A rollback records this agent version (build) as one that has failed on this node.
    build = hash_file(paths.agent_file)[:12]
    save_rollback_snapshot(paths, files, units=" ".join(old_units), build=f"{build}\n")
    run_logged_command("systemctl", "restart", "undo.timer")


def list_obsolete_boot_units(changed: FileContents) -> list[str]:
    """Return the names of the units that start at boot and that the changes delete.

    An empty text in `changed` means that the file is deleted. A unit starts at boot if its file has
    an [Install] section.
    """
    deleted = [path for path, text in changed.items() if not text]
    return [path.name for path in deleted if "[Install]" in (read_optional_text(path) or "")]


def list_unit_symlinks(paths: Paths, changed: FileContents) -> list[Path]:
    """Return every symlink that `systemctl` might create or delete for added or removed units."""
    unit_dir = paths.agent_unit.parent
    names = [path.name for path, text in changed.items() if not (text and path.exists())]
    return [wants_dir / name for wants_dir in unit_dir.glob("*.wants") for name in names]


def install_node_files(paths: Paths, settings: AgentSettings, release: Release | None) -> list[str]:
    """Write the node's outdated files, and return the units to restart, or [] if none changed.

    On a node that is already installed, the old files are backed up first, so that they can be
    rolled back. The result is also [] if a conflict that was already reported still blocks the
    change.

    Raises `BusyError`, `ConfigError` or `OSError`.
    """
    changed = find_outdated_files(paths, settings, release)
    is_installed = paths.installed_flag.exists()
    if is_installed and not changed:
        return []
    apache, _ = get_apache_instance(settings)
    units = []
    if not is_installed or any("apache2" in str(path) for path in changed):
        units.append(apache)
    # Restarting the cluster's timers and other non-service boot units starts them on a first
    # installation, and makes them use their new files after an update.
    units += [name for name in list_boot_units(settings) if not name.endswith(".service")]
    if any("chrony" in str(path) for path in changed):
        units.append(CHRONY_UNIT_GLOB)
    # An update checks for conflicting files, and backs up the old files for a rollback.
    if is_installed and not try_begin_file_trial(paths, settings, changed, units):
        return []
    # A first installation has skipped that check. It fails if an operator's file is in the way.
    if conflict := find_file_conflict(paths, changed):
        raise ConfigError(conflict)
    if old_units := list_obsolete_boot_units(changed):
        run_logged_command("systemctl", "disable", "--now", *old_units)
    # Record the files as the cluster's first, so that an interrupted installation can be repeated.
    update_manifest(paths, changed)
    apply_file_changes(changed)
    run_logged_command("systemctl", "daemon-reload")
    return units


def activate_installed_files(paths: Paths, settings: AgentSettings, units: list[str]) -> None:
    """Enable and restart units so that newly installed files take effect. Raises `OSError`."""
    apache, _ = get_apache_instance(settings)
    paths.document_root.mkdir(parents=True, exist_ok=True)
    write_index_page(paths)
    boot_units = list_boot_units(settings)
    # On port 80 the cluster shares the system's Apache. On any other, it has its own instance.
    if settings.cluster_port == 80:
        run_logged_command("a2enconf", "-q", "bootstrap")
    else:
        boot_units.append(apache)
    run_logged_command("systemctl", "--root=/", "enable", *boot_units)
    # This unit normally runs at boot. It makes sure that the node starts out as a passive node.
    run_logged_command("systemctl", "start", "bootup.service")
    try:
        run_logged_command("systemctl", "restart", *units)
    except OSError:
        with contextlib.suppress(OSError):  # This logs why Apache did not start.
            run_logged_command("systemctl", "status", "--no-pager", "--full", "--lines=20", apache)
        raise
    os.sync()
    paths.installed_flag.touch()
    # The cluster's own installation is complete, so install the operator's service.
    run_logged_command("systemctl", "start", "--no-block", "setup.service")
    if paths.rollback_list.exists():
        # This is an update, which is rolled back unless the agent works with it. The flag says that
        # all new files are in place, so that the agent's successes count from now on.
        paths.rollback_ready_flag.touch()


def list_boot_units(settings: AgentSettings) -> list[str]:
    """Return the names of the cluster's units that start at boot."""
    names = list_node_units(settings.cluster_port)
    return [name for name in names if "[Install]" in EMBEDDED_FILES[f"systemd/{name}"]]


def unpack_service_programs() -> None:
    """Write the installer and the check of `[service]` into the current directory.

    The stub of each published version asks for this if the node still has an older agent.
    """
    for name in (CHECK_PROGRAM_NAME, INSTALLER_NAME):
        write_atomic(Path(name), pack_node_programs()[name])


def start_installer(paths: Paths) -> None:
    """Start `loader.py install` as a transient unit, outside the sandbox of loader.service."""
    command = ["/usr/bin/python3", "-B", str(paths.agent_file), "install"]
    options = [
        "--quiet",
        "--collect",
        "--no-block",
        # Every run starts the installer until it succeeds, so routine messages are not logged.
        "--property=SyslogLevel=notice",
        "--property=LogLevelMax=notice",
        f"--unit={INSTALLER_UNIT}",
        "--description=Cluster agent: install the files of a new release",
    ]
    run_systemd_command("systemd-run", *options, *command)
    # The installer needs the lock that this agent holds. The flag makes the agent exit after this
    # main loop pass, even if the installer has not asked for the lock by then.
    paths.lock_wanted_flag.touch()
