"""Installs a version of the operator's service: runs its setup script until that succeeds.

setup.service runs this program as root. To see its output, run `journalctl -u setup.service`.

Usage:
    setup.py                Install the version that /etc/bootstrap/setup.sha256 lists.
    setup.py secrets        Install only that version's secrets.
    setup.py switch         Carry out the agent's order to deploy a version in place.
    setup.py before-dpkg    apt runs these two while the setup script installs packages.
    setup.py after-dpkg
    setup.py cron before    dpkg_hook.sh runs these two, so that the cron jobs of packages pass.
    setup.py cron after
"""

import contextlib
import os
import sys
import time
from collections.abc import Callable
from pathlib import Path

from agent.data.listed_places import CONFINEMENT_DROP_IN, UNCONFINED_UNITS_PATH
from agent.util.files import try_write_atomic
from agent.util.paths import SHIPPED_UNITS_PATH
from agent.util.programs import ProgramError, run_program
from agent.version.download.fetch_files import prepare_work_dir
from agent.version.download.store_secrets import install_secrets
from agent.version.install.cron_watch import (
    advance_cron_watch,
    load_cron_watch,
    refuse_new_cron_jobs,
)
from agent.version.install.description import INSTALLER_NAME
from agent.version.install.enabled_units import (
    delete_moved_symlinks,
    disable_units_of_earlier_scripts,
    record_units_enabled_by_script,
    reenable_units_of_earlier_scripts,
    remove_file_and_empty_parent,
    remove_unneeded_start_conditions,
)
from agent.version.install.guessed_units import is_symlink_list_current, record_guessed_symlinks
from agent.version.install.last_output import save_last_output_line
from agent.version.install.setup_state import SetupError, SetupPaths, read_checksums
from agent.version.install.snapshots import (
    record_changes_since_snapshots,
    report_hidden_changes,
    save_snapshots,
    write_apt_hooks,
)
from agent.version.switch.switch import Switch

RELEASE_SITE_URL = "@SITE@"  # agent/update/render_files.py fills this in.
FIRST_RETRY_SECONDS = 5
MAX_RETRY_SECONDS = 600


def run_setup_script(paths: SetupPaths, script: str) -> int:
    """Run the operator's setup script without a time limit, and return its exit code."""
    # The shell explains why a script cannot be started, and gives that the usual exit code.
    command = ("/bin/sh", "-c", '"./$1"', "sh", script)
    variables = write_apt_hooks(paths)
    try:
        run_program(*command, timeout_seconds=None, cwd=paths.work_dir, variables=variables)
    except ProgramError as error:
        return error.exit_code
    return 0


def apply_setup_script(paths: SetupPaths, script: str) -> None:
    """Run the operator's setup script, and leave only the systemd units enabled that it enables.

    If the script fails, the units of earlier scripts stay enabled too, and `SetupError` is raised.
    This also reports files that the script changes in the shared directories of a passive
    node. The service never sees those changes, because the shared disk is mounted over them.
    """
    if script != INSTALLER_NAME:  # An earlier version may have had a [service] table.
        for drop_in in list(paths.unit_dir.glob(f"*.d/{CONFINEMENT_DROP_IN}")):
            remove_file_and_empty_parent(drop_in)
        Path(paths.root, UNCONFINED_UNITS_PATH[1:]).unlink(missing_ok=True)
        Path(paths.root, SHIPPED_UNITS_PATH[1:]).unlink(missing_ok=True)
    save_snapshots(paths)
    disable_units_of_earlier_scripts(paths)
    exit_code = run_setup_script(paths, script)
    record_units_enabled_by_script(paths)
    record_changes_since_snapshots(paths)
    if exit_code != 0:
        try:
            reenable_units_of_earlier_scripts(paths)
            delete_moved_symlinks(paths)
            remove_unneeded_start_conditions(paths)
        except OSError as error:  # The failure of the script is the one to report.
            print(error, flush=True)
        raise SetupError(f"{script} failed (exit code {exit_code})")
    delete_moved_symlinks(paths)
    remove_unneeded_start_conditions(paths)
    report_hidden_changes(paths)


def finish_interrupted_dpkg() -> None:
    """Configure the packages that a reboot has left half installed, or apt refuses to work."""
    # Killing dpkg would leave the same damage, so it has no timeout.
    with contextlib.suppress(ProgramError):
        variables = {"DEBIAN_FRONTEND": "noninteractive"}
        run_program("dpkg", "--configure", "-a", timeout_seconds=None, variables=variables)


def complete_symlink_list(paths: SetupPaths) -> None:
    """Fill any gap in the list of the symlinks that setup scripts created with `systemctl enable`.

    A new version needs that list to disable the units that it no longer has.
    """
    was_last_script_interrupted = paths.symlinks_before_script.exists()
    if was_last_script_interrupted:
        record_units_enabled_by_script(paths)
    elif not is_symlink_list_current(paths):  # Agents up to 0.8.0 did not keep the list.
        record_guessed_symlinks(paths)


def install_version(paths: SetupPaths, script: str) -> None:
    """Make one attempt to install a version of the service: its files, secrets and setup script.

    On success, this creates the flag file that tells the agent that the version is installed.
    Raises `SetupError` or `OSError`.
    """
    complete_symlink_list(paths)
    try:
        prepare_work_dir(paths, RELEASE_SITE_URL)
        install_secrets(paths)
        finish_interrupted_dpkg()
        with refuse_new_cron_jobs(paths):
            apply_setup_script(paths, script)
        run_program("systemctl", "daemon-reload")  # The script may have changed unit files.
        paths.earlier_checksums.unlink(missing_ok=True)
    finally:
        # Even after a failure, the next attempt must not take the list of symlinks for outdated.
        paths.symlinks_of_scripts.touch()
    # Everything that the attempt wrote must be on the disk before the flag is.
    run_program("sync", "--file-system", str(paths.config_dir))
    paths.done_flag.touch()


def try_setup_step(paths: SetupPaths, step: Callable[[], None]) -> bool:
    """Run a step of the installation, and return whether it has succeeded.

    The message of a `SetupError` goes into the file that the agent publishes. Other errors are only
    logged, because they might contain private details.
    """
    try:
        step()
    except SetupError as error:
        try_write_atomic(paths.failure, f"{error}\n")
        return False
    except OSError as error:
        print(error, flush=True)
        return False
    return True


def install_until_done(paths: SetupPaths) -> None:
    """Try to install the service, with exponential backoff, until an attempt succeeds."""
    file_names = list(read_checksums(paths.setup_checksums))
    if not file_names:
        sys.exit(f"There is nothing to install, because {paths.setup_checksums} lists no files.")
    script = file_names[0]  # The setup script is always listed first.
    delay_seconds = FIRST_RETRY_SECONDS
    while not paths.done_flag.exists():
        # While this flag exists, the agent does not switch to another version.
        try_write_atomic(paths.attempt_running_flag, "")
        with save_last_output_line(paths.last_output):
            try_setup_step(paths, lambda: install_version(paths, script))
        paths.attempt_running_flag.unlink(missing_ok=True)
        if paths.done_flag.exists():  # A successful attempt creates this flag.
            break
        message = f"The installation ({script}) failed. Retrying in {delay_seconds} s."
        print(message, flush=True)
        time.sleep(delay_seconds)
        delay_seconds = min(2 * delay_seconds, MAX_RETRY_SECONDS)
    # The reports of failed attempts no longer apply.
    paths.failure.unlink(missing_ok=True)
    paths.last_output.unlink(missing_ok=True)


def main() -> None:
    """Install the service, or only its secrets, or act as the hook that apt runs around dpkg."""
    os.umask(0o022)
    paths = SetupPaths()
    match sys.argv[1:]:
        case []:
            install_until_done(paths)
        case ["secrets"]:
            sys.exit(0 if try_setup_step(paths, lambda: install_secrets(paths)) else 1)
        case ["switch"]:
            sys.stdout.reconfigure(line_buffering=True)  # type: ignore[union-attr]
            Switch(paths, RELEASE_SITE_URL).run()
        # The setup script may run apt, and the files that dpkg then changes must not count as the
        # script's. So the tracking of changes ends before dpkg runs, and starts anew after it.
        case ["before-dpkg"]:
            record_changes_since_snapshots(paths)
        case ["after-dpkg"]:
            save_snapshots(paths)
        case ["cron", moment]:
            advance_cron_watch(paths, load_cron_watch(paths), blames_script=moment == "before")
        case _:
            print(__doc__, file=sys.stderr)
            sys.exit(2)


if __name__ == "__main__":
    main()
