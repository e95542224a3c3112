"""Run the lab's commands, and keep each long-running process in its own cgroup.

With cgroup2, a power-off kills all processes of a node at once, and `lab down` finds every process
even after `lab up` has crashed.
"""

import contextlib
import errno
import os
import subprocess
import time
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path

from deploy import PROJECT_NAME, CommandError

PARENT_CGROUP = PROJECT_NAME
START_TIMEOUT_SECONDS = 5.0
KILL_TIMEOUT_SECONDS = 10.0
POLL_INTERVAL_SECONDS = 0.02
LOG_TAIL_LINES = 15


def run_checked(
    command: Sequence[str],
    *,
    stdin_text: str | None = None,
    timeout_seconds: float = 20,
    cgroup: str = "",
    environment: Mapping[str, str] | None = None,
) -> str:
    """Run a command and return its standard output. Raise `CommandError` on failure or timeout.

    If `cgroup` is given, the command runs in that cgroup, so that its processes can be killed even
    after this program has crashed.
    """
    command_line = " ".join(command)
    if cgroup:
        command = _wrap_in_cgroup(cgroup, command)
    try:
        result = subprocess.run(
            command,
            input=stdin_text,
            env=environment,
            capture_output=True,
            encoding="utf-8",
            errors="replace",
            timeout=timeout_seconds,
            check=False,
        )
    except subprocess.TimeoutExpired:
        raise CommandError(
            f"The command `{command_line}` timed out after {timeout_seconds:g} s."
        ) from None
    except OSError as error:
        raise CommandError(f"Could not run `{command_line}`: {error.strerror}.") from error
    if result.returncode != 0:
        details = result.stderr.strip() or result.stdout.strip() or f"exit code {result.returncode}"
        raise CommandError(f"The command `{command_line}` failed: {details}")
    return result.stdout


def start_in_cgroup(
    group: str, command: Sequence[str], *, log: Path, cwd: Path = Path("/")
) -> None:
    """Start a long-running command in the cgroup `group`, and append its output to `log`.

    Waits briefly until the process has joined the cgroup or has exited.
    """
    with log.open("ab") as output:
        child = subprocess.Popen(
            _wrap_in_cgroup(group, command),
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=output,
            cwd=cwd,
            start_new_session=True,
        )
    deadline = time.monotonic() + START_TIMEOUT_SECONDS
    while not is_running(group) and child.poll() is None and time.monotonic() < deadline:
        time.sleep(POLL_INTERVAL_SECONDS)


def read_log_tail(log: Path) -> str:
    """Return the last lines of a log file, or an empty string if the file does not exist."""
    if not log.exists():
        return ""
    return "\n".join(
        log.read_text(encoding="utf-8", errors="replace").splitlines()[-LOG_TAIL_LINES:]
    )


def is_running(group: str) -> bool:
    """Return whether any process in the cgroup is alive."""
    events = find_parent_cgroup() / group / "cgroup.events"
    try:
        return "populated 1" in events.read_text(encoding="utf-8")
    except OSError as error:
        # A cgroup that is removed while its file is open causes ENODEV.
        if error.errno in (errno.ENOENT, errno.ENODEV):
            return False
        raise


def iter_pids(group: str) -> Iterator[int]:
    """Yield the PIDs in the cgroup and in its descendants."""
    for directory, _, _ in os.walk(find_parent_cgroup() / group):
        with contextlib.suppress(OSError):  # The cgroup may have been removed in the meantime.
            yield from map(int, Path(directory, "cgroup.procs").read_text(encoding="utf-8").split())


def set_frozen(group: str, frozen: bool) -> None:
    """Suspend or resume all processes in the cgroup."""
    (find_parent_cgroup() / group / "cgroup.freeze").write_text(
        "1" if frozen else "0", encoding="ascii"
    )


def kill_cgroup(group: str) -> None:
    """Kill all processes in the cgroup at once, including frozen ones, and remove the cgroup.

    Raises `CommandError` if a process survives the timeout, for example because of a stuck disk.
    """
    path = find_parent_cgroup() / group
    if not path.exists():
        return
    (path / "cgroup.kill").write_text("1", encoding="ascii")
    deadline = time.monotonic() + KILL_TIMEOUT_SECONDS
    while is_running(group):
        if time.monotonic() > deadline:
            raise CommandError(
                f"Could not kill all processes in the cgroup {path}. The cgroup.procs files in"
                " that directory list the remaining processes."
            )
        time.sleep(POLL_INTERVAL_SECONDS)
    _remove_cgroup_tree(path)


def kill_all_cgroups() -> None:
    """Kill all processes of the lab and remove its cgroups."""
    kill_cgroup("")  # The empty name selects the lab's parent cgroup.
    # On a host with hybrid cgroups, systemd-nspawn also creates its cgroup in the v1 hierarchy.
    _remove_cgroup_tree(Path("/sys/fs/cgroup/systemd") / PARENT_CGROUP)


def _wrap_in_cgroup(group: str, command: Sequence[str]) -> list[str]:
    """Create the cgroup, and return a command line that runs `command` inside it."""
    path = find_parent_cgroup() / group
    try:
        path.mkdir(parents=True, exist_ok=True)
    except OSError as error:
        raise CommandError(
            f"Could not create the cgroup {path}: {error.strerror}. The lab needs a writable"
            " cgroup2 file system."
        ) from error
    # The shell joins the cgroup before it executes the command, so no child process can escape.
    return ["/bin/sh", "-c", 'echo $$ > "$0/cgroup.procs" && exec "$@"', str(path), *command]


def find_parent_cgroup() -> Path:
    """Return the directory of the lab's cgroups. Raises `CommandError` without cgroup2."""
    for line in Path("/proc/mounts").read_text(encoding="utf-8").splitlines():
        _, mount_point, fs_type, *_ = line.split()
        if fs_type == "cgroup2":
            return Path(mount_point) / PARENT_CGROUP
    raise CommandError(
        "No cgroup2 file system is mounted. The lab needs cgroup2 and Linux 5.14 or newer."
    )


def _remove_cgroup_tree(path: Path) -> None:
    for directory, _, _ in os.walk(path, topdown=False):
        Path(directory).rmdir()
