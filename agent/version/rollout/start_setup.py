"""Start the installation of a version on this node, and inspect its result.

setup.service runs `setup.py`, which exchanges these files with the agent:

- `setup.sha256` lists the files of the version to install, and `setup.version` has their hash.
- `setup.proven` lists the files of the last proven version, so that no new check refuses that one.
- `setup.before` lists the files of earlier versions, which the script removes.
- `setup.tries` exists while the script is at work.
- `setup.done` or `setup.failed` holds the result.
"""

import re
import time

from agent.config.installed_secrets import read_setup_checksums
from agent.data.unlisted import UnlistedData
from agent.protocol.rollout_reason import RolloutReason
from agent.service.records import known_units, linked_units
from agent.service.systemd import ACTIVE_TARGET
from agent.util.files import read_optional_text, try_write_atomic, write_atomic
from agent.util.json_codec import read_json
from agent.util.paths import Paths
from agent.util.reason import Reason
from agent.util.systemctl import run_systemd_command, start_unless_running, try_systemctl
from agent.version.rollout.failed_setup import FailedSetup
from agent.version.rollout.file_list import list_version_files
from agent.version.rollout.node_progress import VersionProgress, VersionStage
from agent.version.rollout.setup_result import find_setup_problem

SETUP_GRACE_SECONDS = 600.0
"""How long `setup.py` may continue for another version. Stopping apt leaves broken packages."""
VERSION_HASH_DIGITS = 8  # A version's name ends with this many hex digits that identify its files.


def is_version_selected(paths: Paths, state: VersionProgress) -> bool:
    """Return whether setup.py has been given the file list of the wanted version."""
    checksums = read_setup_checksums(paths, state.version)
    return bool(checksums) and checksums == state.checksums


def is_version_installed(paths: Paths, state: VersionProgress) -> bool:
    """Return whether setup.py has successfully installed the wanted version."""
    return is_version_selected(paths, state) and not find_setup_problem(paths)


def is_setup_retrying(paths: Paths, state: VersionProgress) -> bool:
    """Return whether setup.py has failed with the wanted version, and retries it."""
    return is_version_selected(paths, state) and (paths.config_dir / "setup.failed").exists()


def find_version_setup_problem(paths: Paths, state: VersionProgress) -> Reason | None:
    """Return why setup.py has not finished installing the wanted version, or None.

    The result is also None if the script has not been given that version yet.
    """
    return find_setup_problem(paths) if is_version_selected(paths, state) else None


def find_failed_setup(paths: Paths, state: VersionProgress) -> FailedSetup | None:
    """Return the installation with which setup.py has last failed, or None if it has not failed."""
    problem = find_setup_problem(paths)
    if problem is None or problem.code != "setup_failed":
        return None
    version = state.version
    if not is_version_selected(paths, state):
        version = (read_optional_text(paths.config_dir / "setup.version") or "").strip()
    return FailedSetup(version, is_retry_running=(paths.config_dir / "setup.tries").exists())


def read_refused_places(paths: Paths) -> UnlistedData | None:
    """Return the places for which the installer has last refused a version, or None."""
    problem = find_setup_problem(paths)
    if problem is None or problem.cause is None:  # Only a refusal has a cause.
        return None
    data: UnlistedData | None = read_json(paths.refused_places, UnlistedData)
    return data


def find_version_error(paths: Paths, state: VersionProgress) -> RolloutReason | None:
    """Return why the wanted version has failed or cannot be installed, or None."""
    if state.failure_reason:
        return state.failure_reason
    if problem := find_version_setup_problem(paths, state):
        # An installation that is merely unfinished is no error.
        return problem.message if problem.code == "setup_failed" else None
    if state.stage == VersionStage.IN_PROGRESS:
        for file_name in list_version_files(state.checksums):
            if is_unit_missing_enablement(paths, file_name):
                return describe_forgotten_unit(file_name)
    return None


def describe_forgotten_unit(unit: str) -> str:
    """Return the error message for a systemd unit that was installed but would never run."""
    return f"{unit} is not enabled, and nothing else starts it"


def is_unit_missing_enablement(paths: Paths, unit: str) -> bool:
    """Return whether a systemd unit belongs to active.target, but has not been enabled in it.

    active.target groups the units that run only on the active node. Such a unit would be stopped
    with the target, but never started with it.
    """
    if not is_part_of_active_target(paths, unit):
        return False
    enabled_units = linked_units(paths)
    if unit in enabled_units:
        return False
    # A unit without this WantedBy= line may be pulled in by another unit instead.
    unit_directory = paths.agent_unit.parent
    unit_text = read_optional_text(unit_directory / unit) or ""
    return re.search(rf"^WantedBy=(.* )?{ACTIVE_TARGET}\b", unit_text, re.MULTILINE) is not None


def is_part_of_active_target(paths: Paths, unit: str) -> bool:
    """Return whether a systemd unit is stopped together with active.target."""
    # The file has a line "UNIT PARENT" for each dependency such as `PartOf=PARENT` in the service.
    dependencies = (read_optional_text(paths.managed_units) or "").splitlines()
    return f"{unit} {ACTIVE_TARGET}" in dependencies


def record_manual_installation(paths: Paths, checksums: str) -> None:
    """Mark the listed files as installed, so that setup.py does not run for them."""
    (paths.config_dir / "setup.done").touch()
    write_atomic(paths.setup_checksums, checksums, sync=True)


def record_proven_version(paths: Paths, state: VersionProgress) -> None:
    """Tell setup.py the files of the last proven version. An empty list says that none is known."""
    recorded = read_optional_text(paths.proven_checksums)
    is_proven = state.rollout_step.last_proven_version == state.version
    checksums = state.checksums if is_proven else recorded or ""
    if checksums != recorded:
        try_write_atomic(paths.proven_checksums, checksums)


def clear_setup_failure(paths: Paths) -> None:
    """Forget a failure of setup.py, so that it does not count against a new attempt."""
    (paths.config_dir / "setup.failed").unlink(missing_ok=True)


def reset_failed_units(paths: Paths) -> None:
    """Reset the service's failed units, so that they don't count against a new attempt."""
    if units := known_units(paths):
        try_systemctl("reset-failed", *units)


def start_version_setup(paths: Paths, state: VersionProgress) -> None:
    """Start setup.service to install the wanted version. Raises `OSError`.

    Nothing happens while the service is busy with another version. The caller tries again later.
    """
    if not is_version_selected(paths, state):
        if has_setup_started_recently(paths):
            return
        run_systemd_command("systemctl", "stop", "setup.service")
        schedule_removal_of_old_files(paths)
        select_version(paths, state)
    start_unless_running(paths, "setup.service")


def has_setup_started_recently(paths: Paths) -> bool:
    """Return whether setup.py is running, and started too recently to be interrupted."""
    running_flag = paths.config_dir / "setup.tries"
    if not running_flag.exists():
        return False
    age_seconds = time.time() - running_flag.stat().st_mtime
    return abs(age_seconds) < SETUP_GRACE_SECONDS  # The clock may have been set back.


def schedule_removal_of_old_files(paths: Paths) -> None:
    """Add the current version's files to the list of old files that setup.py removes."""
    removal_list = paths.config_dir / "setup.before"
    older_files = read_optional_text(removal_list) or ""
    current_files = read_optional_text(paths.setup_checksums) or ""
    write_atomic(removal_list, older_files + current_files, sync=True)


def select_version(paths: Paths, state: VersionProgress) -> None:
    """Give setup.py the file list of the wanted version, and delete the script's last result."""
    # Delete an installed version's list before the result files. Otherwise a reboot between the
    # deletions would install that version again. The list of an unfinished setup stays until it is
    # replaced, because a node without any list counts as ready to become active.
    if (paths.config_dir / "setup.done").exists():
        paths.setup_checksums.unlink(missing_ok=True)
    for name in ("setup.done", "setup.failed", paths.refused_places.name):
        (paths.config_dir / name).unlink(missing_ok=True)
    version_hash = state.version[-VERSION_HASH_DIGITS:]
    write_atomic(paths.config_dir / "setup.version", f"{version_hash}\n", sync=True)
    write_atomic(paths.setup_checksums, state.checksums, sync=True)
