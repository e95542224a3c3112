"""Installs the operator's application: runs its setup script until that succeeds.

setup.service runs this program as root. To see its output, run `journalctl -u setup.service`.

Usage:
    setup.py                Install the version that /etc/bootstrap/setup.sha256 lists.
    setup.py secrets        Install only that version's secrets.
    setup.py before-dpkg    apt runs these two while the setup script installs packages.
    setup.py after-dpkg
"""

import contextlib
import os
import sys
import time
from collections.abc import Callable

from agent.setup.application_files import prepare_work_dir
from agent.setup.change_tracking import (
    begin_tracking,
    end_tracking,
    report_changes_of_version,
    track_changes,
)
from agent.setup.compat_0_8 import record_links_of_older_agent
from agent.setup.credentials import install_secrets
from agent.setup.last_output import save_last_output_line
from agent.setup.state import SetupError, SetupPaths, read_checksums
from agent.setup.unit_links import (
    finish_link_changes,
    record_new_links,
    restore_enabled_links,
    set_enabled_links_aside,
)
from agent.util.files import try_write_atomic
from agent.util.programs import ProgramError, run_program

RELEASE_SITE_URL = "@SITE@"  # agent/update/render_files.py fills this in.
FIRST_RETRY_SECONDS = 5
MAX_RETRY_SECONDS = 600


def run_setup_script(paths: SetupPaths, script: str) -> None:
    """Run the setup script, and keep only the units that it enables."""
    # The shell explains why a script cannot be started, and gives that the usual exit code.
    command = ("/bin/sh", "-c", '"./$1"', "sh", script)
    with track_changes(paths) as variables:
        set_enabled_links_aside(paths)
        exit_code = 0
        try:
            run_program(*command, timeout_seconds=None, cwd=paths.work_dir, variables=variables)
        except ProgramError as error:
            exit_code = error.exit_code
        record_new_links(paths)
    if exit_code != 0:
        try:
            restore_enabled_links(paths)
            finish_link_changes(paths)
        except OSError as error:
            print(error, flush=True)
        raise SetupError(f"{script} failed (exit code {exit_code})")
    finish_link_changes(paths)
    report_changes_of_version(paths)
    if paths.earlier_checksums.exists():
        run_program("systemctl", "daemon-reload")
        paths.earlier_checksums.unlink()


def install_version(paths: SetupPaths, script: str) -> None:
    """Fetch the missing files, run the setup script once, and record a success.

    Raises `SetupError` or `OSError`.
    """
    if paths.other_links.exists():  # The previous attempt was interrupted.
        record_new_links(paths)
    else:
        record_links_of_older_agent(paths)
    try:
        prepare_work_dir(paths, RELEASE_SITE_URL)
        install_secrets(paths)
        # A reboot during an earlier attempt may have left a package half configured. apt then
        # refuses to install others. Interrupting dpkg would do the same, so it has no timeout.
        with contextlib.suppress(ProgramError):
            variables = {"DEBIAN_FRONTEND": "noninteractive"}
            run_program("dpkg", "--configure", "-a", timeout_seconds=None, variables=variables)
        run_setup_script(paths, script)
    finally:
        # However far the attempt got, the record must be as recent as the work directory.
        paths.enabled_links.touch()
    # Everything that the attempt wrote must be on the disk before the flag is.
    run_program("sync", "--file-system", str(paths.config_dir))
    paths.done_flag.touch()


def try_setup_step(paths: SetupPaths, step: Callable[[], None]) -> bool:
    """Run a step and return whether it succeeded. If it did not, report why."""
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
    """Try to install the application, with growing delays, until an attempt succeeds."""
    script = next(iter(read_checksums(paths.setup_checksums)), None)
    if script is None:
        sys.exit(f"There is nothing to install, because {paths.setup_checksums} lists no files.")
    delay_seconds = FIRST_RETRY_SECONDS
    while not paths.done_flag.exists():
        try_write_atomic(paths.attempt_flag, "")
        with save_last_output_line(paths.last_output):
            try_setup_step(paths, lambda: install_version(paths, script))
        paths.attempt_flag.unlink(missing_ok=True)
        if paths.done_flag.exists():
            break
        message = f"The installation ({script}) failed. Retrying in {delay_seconds} s."
        print(message, flush=True)
        time.sleep(delay_seconds)
        delay_seconds = min(2 * delay_seconds, MAX_RETRY_SECONDS)
    paths.failure.unlink(missing_ok=True)
    paths.last_output.unlink(missing_ok=True)


def main() -> None:
    """Run the step that the command line names."""
    os.umask(0o022)
    paths = SetupPaths()
    match sys.argv[1:]:
        case []:
            install_until_done(paths)
        case ["secrets"]:
            sys.exit(0 if try_setup_step(paths, lambda: install_secrets(paths)) else 1)
        case ["before-dpkg"]:
            end_tracking(paths)
        case ["after-dpkg"]:
            begin_tracking(paths)
        case _:
            print(__doc__, file=sys.stderr)
            sys.exit(2)


if __name__ == "__main__":
    main()
