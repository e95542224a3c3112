"""A root file system in a box: an overlay of it, its own processes, one of the lab's networks.

The nodes are booted in such a box; the web site and the load balancer are one command each in it.
"""

import os
import time
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from deploy import CommandError
from deploy.lab import LAB_STATE_DIR, process
from deploy.lab.mounts import unmount_and_remove
from deploy.lab.network import NAME_PREFIX

INIT_TIMEOUT_SECONDS = 10.0
NSPAWN_STATE_DIR = Path("/run/systemd/nspawn")
NSPAWN_COMMAND = [
    *("systemd-nspawn", "--quiet", "--keep-unit", "--register=no", "--console=pipe"),
    # The node's own: no name server, time zone or journal of this machine in it.
    *("--resolv-conf=off", "--timezone=off", "--link-journal=no"),
]

CLEAN_ENV_PREFIX = [
    *("env", "-i", "HOME=/root", "LANG=C.UTF-8"),
    "PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin",
    f"TERM={os.environ.get('TERM', 'dumb')}",
]
"""Begins a command in a node: nothing else of this machine's is in its environment."""

REAPER_PREFIX = ["/bin/sh", "-c", '"$@"; exit $?', "sh"]
"""Goes before a command that enters a box. `nsenter` itself would stop for ever with a command that
is stopped, as all are in a shutdown: and a box whose dead nobody fetches does not end.
"""


@dataclass(frozen=True)
class Container:
    """One box: `name` is its hostname, its control group and its folder in the lab's state."""

    name: str
    namespace: str  # of the network

    @property
    def directory(self) -> Path:
        """Holds root (the mounted overlay), upper (what was changed in it) and console.log."""
        return LAB_STATE_DIR / "containers" / self.name

    @property
    def root(self) -> Path:
        """The box's file system as this machine sees it."""
        return self.directory / "root"

    @property
    def is_running(self) -> bool:
        """Whether any process lives in the box."""
        return process.is_running(self.name)


def start_container(container: Container, *arguments: str) -> None:
    """Start the box: `arguments` end the command line of systemd-nspawn."""
    _remove_leftovers(container)
    command = [
        "env",
        "SYSTEMD_NSPAWN_UNIFIED_HIERARCHY=1",
        *NSPAWN_COMMAND,
        f"--directory={container.root}",
        f"--machine={NAME_PREFIX}{container.name}",
        f"--hostname={container.name}",
        f"--network-namespace-path=/run/netns/{container.namespace}",
        *arguments,
    ]
    process.start_in_cgroup(container.name, command, log=container.directory / "console.log")


def stop_container(container: Container) -> None:
    """Kill everything in the box at once; its file system stays."""
    process.kill_cgroup(container.name)
    _remove_leftovers(container)


def stop_all_containers() -> None:
    """Kill everything in every box that there is, also after a crash of `lab up`."""
    process.kill_all_cgroups()
    for folder in (LAB_STATE_DIR / "containers").glob("*"):
        _remove_leftovers(Container(folder.name, namespace=""))


def build_exec_command(container: Container, command: Sequence[str]) -> list[str]:
    """The command line that runs `command` in the box as its root.

    Raises `Refusal` if nothing runs in the box.
    """
    namespaces = "--mount --uts --ipc --net --pid --cgroup"
    enter = ["nsenter", f"--target={find_init_pid(container)}", *namespaces.split(), "--no-fork"]
    return [*enter, *REAPER_PREFIX, *CLEAN_ENV_PREFIX, *command]


def require_running(container: Container) -> None:
    """Raise `Refusal` if nothing runs in the box."""
    if not container.is_running:
        raise CommandError(f"{container.name} is off: `lab on {container.name}` starts it.")


def find_init_pid(container: Container) -> int:
    """The process that has number 1 in the box, by its number on this machine."""
    deadline = time.monotonic() + INIT_TIMEOUT_SECONDS
    while time.monotonic() < deadline:
        require_running(container)
        for pid in process.iter_pids(container.name):
            if _is_namespace_init(pid):
                return pid
        time.sleep(process.POLL_INTERVAL_SECONDS)
    raise CommandError(
        f"{container.name} did not start: see {container.directory / 'console.log'}."
    )


def _is_namespace_init(pid: int) -> bool:
    try:
        status = Path(f"/proc/{pid}/status").read_text(encoding="utf-8")
    except (FileNotFoundError, ProcessLookupError):
        return False  # it ended meanwhile
    numbers = next(line for line in status.splitlines() if line.startswith("NSpid:")).split()
    return len(numbers) == 3 and numbers[-1] == "1"


def _remove_leftovers(container: Container) -> None:
    """Remove what a killed systemd-nspawn leaves: the next one would stumble over it."""
    for kind in ("propagate", "unix-export"):
        unmount_and_remove(NSPAWN_STATE_DIR / kind / f"{NAME_PREFIX}{container.name}")
    if container.root.exists():
        root = container.root.stat()
        (NSPAWN_STATE_DIR / f"locks/inode-{root.st_dev}:{root.st_ino}").unlink(missing_ok=True)
