"""Find, stop and start the systemd units of the operator's service and of its dependencies."""

import contextlib
import time
from collections.abc import Collection
from pathlib import Path

from agent.disk.device import DISK_RUNTIME_DIR
from agent.disk.reservation import DiskError
from agent.service.membership import Tie, query_members
from agent.service.records import known_units
from agent.service.systemd import ACTIVE_TARGET, STOP_UNIT
from agent.util.paths import Paths
from agent.util.programs import ProgramError, run_program
from agent.util.unit_properties import parse_show_output

DISK_UNIT_NAME = "active-disk.service"
SYSTEM_UNIT_DIR = Path("/etc/systemd/system")
DISK_UNIT_LINK = SYSTEM_UNIT_DIR / "active.target.wants" / DISK_UNIT_NAME
# Any ordinary service may be ordered before these targets.
LATE_TARGETS = ("multi-user.target", "graphical.target", "shutdown.target", "active.target")
SYSTEMCTL_TIMEOUT_SECONDS = 600

CGROUP_DIR = Path("/sys/fs/cgroup")
SERVICE_CGROUPS_PATH = DISK_RUNTIME_DIR / "groups"  # The agent lists them here for stop.sh.
KILL_WAIT_SECONDS = 5
KILL_SETTLE_SECONDS = 0.5  # After a kill, systemd starts a unit's ExecStop= within this time.


def call_systemctl(
    command: str, units: Collection[str], timeout_seconds: float = SYSTEMCTL_TIMEOUT_SECONDS
) -> str:
    """Run a systemctl command on units, if any, and return its output. Raises `DiskError`."""
    if not units:
        return ""
    argv = ["systemctl", *command.split(), "--", *sorted(units)]
    try:
        return run_program(*argv, timeout_seconds=timeout_seconds, capture_stdout=True)
    except ProgramError:
        raise DiskError(f"The command `{' '.join(argv)}` failed or timed out") from None


def query_units(units: Collection[str], *properties: str) -> dict[str, dict[str, str]]:
    """Return the given properties of each unit, by the unit's main name."""
    output = call_systemctl(f"show --property={','.join(('Id', *properties))}", units)
    return {record["Id"]: record for record in parse_show_output(output) if "Id" in record}


def find_service_units() -> tuple[set[str], set[str]]:
    """Return the units that run only on the active node, and the other services that they need."""
    known = {name for name in known_units(Paths()) if "@." not in name}
    try:
        members = query_members([ACTIVE_TARGET], listed=known)
    except ProgramError:
        raise DiskError("The command `systemctl show` failed or timed out") from None
    # The agent records no instance that a command has started from a template in `files`.
    units = known | {name for name, member in members.items() if member.unit.is_shipped}
    needed = {name for name, member in members.items() if Tie.NEEDED in member.ties}
    dependencies = {name for name in needed - units if name.endswith(".service")}
    of_cluster = {DISK_UNIT_NAME, STOP_UNIT, *filter(is_needed_on_every_node, units)}
    return units - of_cluster, dependencies - of_cluster


def is_needed_on_every_node(unit: str) -> bool:
    """Return whether the cluster itself needs a unit on every node, as it needs Apache."""
    return (SYSTEM_UNIT_DIR / f"{unit}.d" / "bootstrap.conf").exists()


def find_units_to_start_after_mounts() -> frozenset[str]:
    """Return the service's dependencies that may be ordered after the shared disk's systemd unit.

    Units that start early in the boot, such as a DNS server, are left out, because a shutdown would
    deadlock: the disk's unit would wait for the early unit to stop, the early unit for the agent,
    and the agent for the disk's unit.
    """
    late_units = set()
    _, dependencies = find_service_units()
    for name, unit in query_units(dependencies, "DefaultDependencies", "Before").items():
        # Any service may precede a late target such as multi-user.target, so that says nothing.
        later_units = set(unit.get("Before", "").split()).difference(LATE_TARGETS)
        precedes_early_target = any(later.endswith(".target") for later in later_units)
        precedes_cluster_unit = any(is_needed_on_every_node(later) for later in later_units)
        is_early = precedes_early_target or precedes_cluster_unit
        if unit.get("DefaultDependencies") == "yes" and not is_early:
            late_units.add(name)
    return frozenset(late_units)


def stop_units_ignoring_dependencies(units: Collection[str], timeout_seconds: float) -> None:
    """Stop units without waiting for any other, because the disk's own unit has a running job."""
    call_systemctl("stop --job-mode=ignore-dependencies", units, timeout_seconds)


def list_running_service_cgroups() -> list[Path]:
    """Return the cgroups of the operator's service that still have processes."""
    # The service normally runs in this slice. The agent lists any cgroups outside it in a file.
    names = ["active.slice"]
    with contextlib.suppress(FileNotFoundError):
        names += SERVICE_CGROUPS_PATH.read_text(encoding="utf-8").split()
    running = []
    for name in names:
        cgroup = CGROUP_DIR / name.lstrip("/")
        with contextlib.suppress(OSError):  # systemd removes empty cgroups.
            if "populated 1" in (cgroup / "cgroup.events").read_text(encoding="utf-8"):
                running.append(cgroup)
    return running


def kill_service() -> bool:
    """Kill the remaining processes of the operator's service, and return whether all are gone."""
    deadline = time.monotonic() + KILL_WAIT_SECONDS
    while cgroups := list_running_service_cgroups():
        if time.monotonic() > deadline:
            return False
        for cgroup in cgroups:
            with contextlib.suppress(OSError):
                (cgroup / "cgroup.kill").write_text("1", encoding="utf-8")
        time.sleep(KILL_SETTLE_SECONDS)
    return True
