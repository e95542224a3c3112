"""Installs a node's other files: at first boot, and when a release brings others.

On a running node, an undo is installed and tried first. It restores the old files, unless two runs
succeed with the new ones. The first of these runs rehearses what an active node needs.
"""

import contextlib
import os
import re
import shutil
import tempfile
from collections.abc import Mapping
from pathlib import Path

from agent import BusyError, ConfigError
from agent.config.nodes_info import read_nodes
from agent.config.release import SERVICE_SETTING_NAMES, SIGNATURE_NAMESPACE, Release
from agent.config.settings import AgentSettings
from agent.config.timing import BASE_TIMING_SETTINGS, timing_settings
from agent.protocol.state import load_state
from agent.service.query import refresh_service_status
from agent.service.records import known_units
from agent.service.status import INACTIVE_STATES
from agent.update.embedded_files import EMBEDDED_FILES
from agent.update.manifest import find_file_conflict, read_owned_files, update_manifest
from agent.update.render_files import (
    DEDICATED_APACHE_DIR,
    GENERATOR_PATH,
    list_node_units,
    render_node_files,
)
from agent.update.trial import save_rollback_snapshot
from agent.util.commands import run_command, run_logged_command
from agent.util.files import hash_file, read_optional_text, write_atomic
from agent.util.http_types import RequestError
from agent.util.json_codec import values_by_key
from agent.util.paths import Paths
from agent.util.systemctl import run_systemd_command

CHRONY_UNIT_GLOB = "chrony.servic[e]"  # a glob, so systemctl skips chrony if it is not running
FileContents = dict[Path, str]  # what each should have in it, "" for a file that has to go
INSTALLER_UNIT = "renew.service"  # installs: loader.service itself may not write these files


def find_outdated_files(
    paths: Paths, settings: AgentSettings, release: Release | None
) -> FileContents:
    """The files that are not as this agent has them, with the text that they should have.

    loader.conf is one of them if the release has other times, or settings of the service. While
    nodes differ in these, a vote still binds for as long as it says.
    """
    own = timing_settings(settings.timing) | vars(settings)
    agreed = values_by_key(release.settings) if release else {}
    values = {
        n: agreed[n]
        for n in (*BASE_TIMING_SETTINGS, *SERVICE_SETTING_NAMES)
        if agreed.get(n) is not None
    }
    period_seconds = values.get("period_seconds", settings.timing.period_seconds)
    nodes = release.nodes if release else read_nodes(paths)
    texts = render_node_files(period_seconds, settings.cluster_port, settings.bootstrap_url, nodes)
    wanted = {Path(paths.root, name[1:]): text for name, text in texts.items()}
    if any(own[name] != value for name, value in values.items()):
        wanted[paths.loader_conf] = replace_conf_values(
            read_optional_text(paths.loader_conf) or "", values
        )
    made = read_owned_files(paths)
    old = [path for path in made if path not in wanted and path.exists()]
    # One that the manifest lacks is written down, too: else the next release could not replace it.
    changed = {
        n: text for n, text in wanted.items() if n not in made or read_optional_text(n) != text
    }
    return changed | dict.fromkeys(old, "")


def replace_conf_values(conf: str, values: Mapping[str, float | str]) -> str:
    """A `loader.conf` with these values instead of its own."""
    names = "|".join(values)
    lines = [f"{n} = {v if isinstance(v, str) else format(v, 'g')}" for n, v in values.items()]
    rest = re.sub(rf"^[ \t]*({names})[ \t]*[=:].*\n", "", conf + "\n", flags=re.M | re.I).rstrip()
    if not re.search(r"^\s*\[loader\]", rest.removeprefix("\ufeff"), flags=re.M):  # comments alone
        rest += "\n[loader]"
    return "\n".join([rest, *lines, ""])


def apply_file_changes(files: FileContents) -> None:
    """Write these files, each whole or not at all, and delete those without a text.

    Raises `OSError`.
    """
    for path, text in files.items():
        if not text:
            path.unlink(missing_ok=True)
            if path.parent.suffix == ".d":
                with contextlib.suppress(OSError):  # the operator has files there
                    path.parent.rmdir()
            continue
        path.parent.mkdir(parents=True, exist_ok=True)
        write_atomic(path, text, sync=True, mode=0o755 if GENERATOR_PATH in str(path) else 0o644)


def install_rollback_files(paths: Paths, changed: FileContents) -> None:
    """Install the undo before all other files, and see it work. Raises `OSError`."""
    undo = {path: text for path, text in changed.items() if path.name.startswith("undo.")}
    update_manifest(paths, undo)
    apply_file_changes(undo)
    run_logged_command("systemctl", "daemon-reload")
    run_logged_command("systemctl", "--root=/", "enable", "undo.timer")
    run_logged_command(
        "systemctl", "restart", "undo.timer"
    )  # a power cut from here on leaves nothing behind
    save_rollback_snapshot(paths, [paths.installed_flag], "undo.timer", "")
    try:
        run_logged_command("systemctl", "start", "undo.service")
        if paths.rollback_list.exists():
            raise OSError("undo.service takes nothing back")
    finally:
        paths.rollback_list.unlink(missing_ok=True)


def write_index_page(paths: Paths) -> None:
    """Write our front page, unless an application has one."""
    front, ours = paths.document_root / "index.html", EMBEDDED_FILES["index.html"]
    page = read_optional_text(front)
    if page is None or SIGNATURE_NAMESPACE in page or "Default Page: It works" in page:
        write_atomic(front, ours)


def get_apache_instance(settings: AgentSettings) -> tuple[str, str]:
    """The Apache that serves markers and probe: its unit, and the folder of its configuration."""
    if settings.cluster_port == 80:
        return "apache2.service", "/etc/apache2"
    return "apache2@bootstrap.service", DEDICATED_APACHE_DIR


def find_apache_config_error(settings: AgentSettings, trial: str = "") -> str | None:
    """Why Apache would not restart, or not with the configuration in `trial`; or None."""
    _, folder = get_apache_instance(settings)
    test = "APACHE_CONFDIR={} apache2ctl configtest"
    try:
        code, _ = run_command(["/bin/sh", "-c", test.format(trial or folder)], timeout_seconds=30)
    except RequestError as silence:
        return f"its Apache can't be tested: {silence}"
    remedy = f"`sudo {test.format(folder)}` says why"
    return f"its Apache would not start anew: {remedy}" if code else None


def find_staged_apache_error(
    paths: Paths, settings: AgentSettings, changed: FileContents
) -> str | None:
    """Why Apache would not restart with these files among its own, or None."""
    own = Path(paths.root, get_apache_instance(settings)[1][1:])
    with tempfile.TemporaryDirectory() as name:
        trial = Path(name, own.name)
        shutil.copytree(own, trial, symlinks=True, copy_function=os.symlink)
        ours = [path for path in changed if path.is_relative_to(own)]
        apply_file_changes({trial / path.relative_to(own): changed[path] for path in ours})
        why = find_apache_config_error(settings, str(trial))
    ours_are_wrong = "its Apache would not start with this release: publish another one"
    return why and (find_apache_config_error(settings, str(own)) or ours_are_wrong)


def try_begin_file_trial(
    paths: Paths, settings: AgentSettings, changed: FileContents, units: list[str]
) -> bool:
    """Begin the trial of these files, unless something is in the way. Raises `Busy`."""
    if load_state(paths, settings.timing).has_role or paths.probe.exists():
        raise BusyError("no other files now: this node is active")
    if refresh_service_status(paths, known_units(paths)).state not in INACTIVE_STATES:
        raise BusyError("no other files now: what runs with the role runs here")
    # The old files would not bring back an Apache that does not restart. Each run tries again, and
    # status.json says why it waits, so the journal has it once.
    apache, _ = get_apache_instance(settings)
    why = find_file_conflict(paths, changed)
    why = why or (find_staged_apache_error(paths, settings, changed) if apache in units else None)
    is_known = (why or "") == read_optional_text(paths.install_blocker)
    write_atomic(paths.install_blocker, why or "")
    if why and not is_known:
        raise BusyError(f"no other files now: {why}")
    if not why:
        begin_file_trial(paths, changed, units)
    return not why


def begin_file_trial(paths: Paths, changed: FileContents, units: list[str]) -> None:
    """Have an undo for these files, which restarts the old ones of these units."""
    install_rollback_files(paths, changed)
    added = {path.name for path in changed if not path.exists()}
    old_units = [name for name in units if name not in added] + list_obsolete_boot_units(changed)
    files = [*changed, *list_unit_symlinks(paths, changed), paths.manifest]
    save_rollback_snapshot(
        paths, files, " ".join(old_units), f"{hash_file(paths.agent_file)[:12]}\n"
    )
    run_logged_command("systemctl", "restart", "undo.timer")


def list_obsolete_boot_units(changed: FileContents) -> list[str]:
    """The units that start at boot, and that the release no longer has."""
    old = [path for path, text in changed.items() if not text]
    return [path.name for path in old if "[Install]" in (read_optional_text(path) or "")]


def list_unit_symlinks(paths: Paths, changed: FileContents) -> list[Path]:
    """Where `systemctl` may make or remove links for units that come or go."""
    folder = paths.agent_unit.parent
    names = [path.name for path, text in changed.items() if not (text and path.exists())]
    return [wants / name for wants in folder.glob("*.wants") for name in names]


def install_node_files(paths: Paths, settings: AgentSettings, release: Release | None) -> list[str]:
    """Write all files that differ; the units to restart for them. Raises `Busy`, `OSError`."""
    changed, is_installed = (
        find_outdated_files(paths, settings, release),
        paths.installed_flag.exists(),
    )
    if is_installed and not changed:
        return []
    names, (apache, _) = " ".join(map(str, changed)), get_apache_instance(settings)
    units = [apache] * (not is_installed or "apache2" in names)
    units += [name for name in list_boot_units(settings) if not name.endswith(".service")]
    units += [CHRONY_UNIT_GLOB] * ("chrony" in names)
    if is_installed and not try_begin_file_trial(paths, settings, changed, units):
        return []
    if why := find_file_conflict(paths, changed):
        raise ConfigError(why)
    if old_units := list_obsolete_boot_units(changed):
        run_logged_command("systemctl", "disable", "--now", *old_units)
    update_manifest(paths, changed)
    apply_file_changes(changed)
    run_logged_command("systemctl", "daemon-reload")
    return units


def activate_installed_files(paths: Paths, settings: AgentSettings, units: list[str]) -> None:
    """Have systemd and Apache use the new files. Raises `OSError`."""
    apache, _ = get_apache_instance(settings)
    paths.document_root.mkdir(parents=True, exist_ok=True)
    write_index_page(paths)
    if settings.cluster_port == 80:
        run_logged_command("a2enconf", "-q", "bootstrap")
    own = [apache] * (settings.cluster_port != 80)
    run_logged_command("systemctl", "--root=/", "enable", *list_boot_units(settings), *own)
    run_logged_command("systemctl", "start", "bootup.service")
    try:
        run_logged_command("systemctl", "restart", *units)
    except OSError:
        with contextlib.suppress(OSError):  # says why Apache does not start
            run_logged_command("systemctl", "status", "--no-pager", "--full", "--lines=20", apache)
        raise
    os.sync()
    paths.installed_flag.touch()
    run_logged_command("systemctl", "start", "--no-block", "setup.service")
    if paths.rollback_list.exists():
        paths.rollback_ready_flag.touch()


def list_boot_units(settings: AgentSettings) -> list[str]:
    """The units that start at boot."""
    names = list_node_units(settings.cluster_port)
    return [name for name in names if "[Install]" in EMBEDDED_FILES[f"systemd/{name}"]]


def start_installer(paths: Paths) -> None:
    """Have systemd start `loader.py install`, without the limits of loader.service."""
    words = "/usr/bin/python3", "-B", str(paths.agent_file), "install"
    unit = f"--unit={INSTALLER_UNIT}", "--description=Cluster agent: bring the files of a release"
    # Each run asks until it is done, so the journal has warnings only, as for loader.service.
    quiet = "--property=SyslogLevel=notice", "--property=LogLevelMax=notice"
    run_systemd_command("systemd-run", "--quiet", "--collect", "--no-block", *quiet, *unit, *words)
    paths.lock_wanted_flag.touch()  # by then, this agent would be at its next run
