"""Start, stop and enter the lab's systemd-nspawn containers.

A container has an overlay of the root file system, its own processes, and one of the lab's network
namespaces. A node's container boots systemd. The containers of the web site and the load balancer
run a single command.
"""

import os
import time
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from deploy import CommandError
from deploy.lab import LAB_STATE_DIR, process
from deploy.lab.lab_mounts import unmount_and_remove
from deploy.lab.network import NAME_PREFIX

INIT_TIMEOUT_SECONDS = 10.0
NSPAWN_STATE_DIR = Path("/run/systemd/nspawn")
NSPAWN_COMMAND = [
    "systemd-nspawn",
    "--quiet",
    "--keep-unit",
    "--register=no",
    "--console=pipe",
    # Keep the host's name servers, time zone and journal out of the container.
    "--resolv-conf=off",
    "--timezone=off",
    "--link-journal=no",
]

CLEAN_ENV_PREFIX = [
    "env",
    "-i",
    "HOME=/root",
    "LANG=C.UTF-8",
    "PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin",
    f"TERM={os.environ.get('TERM', 'dumb')}",
]
"""Runs a command in a node without inheriting the host's environment."""

REAPER_PREFIX = ["/bin/sh", "-c", '"$@"; exit $?', "sh"]
"""Makes a shell, instead of `nsenter`, the parent of a command that runs in a container.

A shutdown sends SIGSTOP to every process. When its child is stopped, `nsenter` stops itself too,
and never reaps the child. A container with an unreaped process cannot exit.
"""


@dataclass(frozen=True)
class Container:
    """A container of the lab. Its `name` is also its hostname, cgroup and directory name."""

    name: str
    namespace: str  # This is the name of its network namespace.

    @property
    def directory(self) -> Path:
        """Return the directory that holds the container's file system layers and console.log."""
        return LAB_STATE_DIR / "containers" / self.name

    @property
    def root(self) -> Path:
        """Return the host path at which the container's file system is mounted."""
        return self.directory / "root"

    @property
    def is_running(self) -> bool:
        """Return whether any process in the container is alive."""
        return process.is_running(self.name)


def start_container(container: Container, *arguments: str) -> None:
    """Start the container, passing the additional `arguments` to systemd-nspawn."""
    _remove_leftovers(container)
    command = [
        "env",
        "SYSTEMD_NSPAWN_UNIFIED_HIERARCHY=1",
        # Only /proc/sys/net becomes writable, which belongs to the container's network namespace.
        "SYSTEMD_NSPAWN_API_VFS_WRITABLE=network",
        *NSPAWN_COMMAND,
        f"--directory={container.root}",
        f"--machine={NAME_PREFIX}{container.name}",
        f"--hostname={container.name}",
        f"--network-namespace-path=/run/netns/{container.namespace}",
        *arguments,
    ]
    process.start_in_cgroup(container.name, command, log=container.directory / "console.log")


def stop_container(container: Container) -> None:
    """Kill all processes in the container at once, and keep its file system."""
    process.kill_cgroup(container.name)
    _remove_leftovers(container)


def stop_all_containers() -> None:
    """Kill all processes of the lab, including any that a crashed `lab up` left behind."""
    process.kill_all_cgroups()
    for directory in (LAB_STATE_DIR / "containers").glob("*"):
        _remove_leftovers(Container(directory.name, namespace=""))


def build_exec_command(container: Container, command: Sequence[str]) -> list[str]:
    """Return the command line that runs `command` as root inside the container.

    Raises `CommandError` if the container is not running.
    """
    namespaces = "--mount --uts --ipc --net --pid --cgroup"
    nsenter = ["nsenter", f"--target={find_init_pid(container)}", *namespaces.split(), "--no-fork"]
    return [*nsenter, *REAPER_PREFIX, *CLEAN_ENV_PREFIX, *command]


def require_running(container: Container) -> None:
    """Raise `CommandError` if the container is not running."""
    if not container.is_running:
        raise CommandError(
            f"{container.name} is powered off. Start it with `lab on {container.name}`."
        )


def find_init_pid(container: Container) -> int:
    """Return the host PID of the container's init process, waiting for it to start.

    Raises `CommandError` if the container is off, or if no init process appears in time.
    """
    deadline = time.monotonic() + INIT_TIMEOUT_SECONDS
    while time.monotonic() < deadline:
        require_running(container)
        for pid in process.iter_pids(container.name):
            if _is_namespace_init(pid):
                return pid
        time.sleep(process.POLL_INTERVAL_SECONDS)
    raise CommandError(
        f"The container {container.name} did not start. See {container.directory / 'console.log'}"
        " for details."
    )


def _is_namespace_init(pid: int) -> bool:
    """Return whether the process is PID 1 of a PID namespace directly below the host's."""
    try:
        status = Path(f"/proc/{pid}/status").read_text(encoding="utf-8")
    except FileNotFoundError, ProcessLookupError:
        return False  # The process has exited.
    # The NSpid line lists the process's PID in each namespace, from the outermost inwards.
    nspid_line = next(line for line in status.splitlines() if line.startswith("NSpid:"))
    pids = nspid_line.split()[1:]
    return len(pids) == 2 and pids[-1] == "1"


def _remove_leftovers(container: Container) -> None:
    """Remove the mounts and lock of a killed systemd-nspawn, which would block the next start."""
    for subdirectory in ("propagate", "unix-export"):
        unmount_and_remove(NSPAWN_STATE_DIR / subdirectory / f"{NAME_PREFIX}{container.name}")
    if container.root.exists():
        root_stat = container.root.stat()
        (NSPAWN_STATE_DIR / f"locks/inode-{root_stat.st_dev}:{root_stat.st_ino}").unlink(
            missing_ok=True
        )
