"""Find, stop and start the systemd units of the operator's service and of its dependencies."""

import contextlib
import time
from collections.abc import Collection
from pathlib import Path

from agent.disk.device import DISK_RUNTIME_DIR
from agent.disk.reservation import DiskError
from agent.util.programs import ProgramError, run_program
from agent.util.unit_properties import parse_show_output

DISK_UNIT_NAME = "active-disk.service"
SYSTEM_UNIT_DIR = Path("/etc/systemd/system")
DISK_UNIT_LINK = SYSTEM_UNIT_DIR / "active.target.wants" / DISK_UNIT_NAME
MANAGED_UNITS_PATH = Path("/etc/bootstrap/service")  # The agent lists the service's units here.
# Many units depend on these targets, which stand for the operating system.
SYSTEM_TARGETS = ("sysinit.target", "basic.target", "multi-user.target", "network-online.target")
# Any ordinary service may be ordered before these targets.
LATE_TARGETS = ("multi-user.target", "graphical.target", "shutdown.target", "active.target")
DEPENDENCY_PROPERTIES = ("Wants", "Upholds", "Requires", "BindsTo")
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


def list_service_units() -> set[str]:
    """Return the systemd units of the operator's service, which run only on the active node."""
    # These are the units that are enabled in active.target.wants, .requires or .upholds.
    units = {link.name for link in SYSTEM_UNIT_DIR.glob("active.target.[ruw]*/*.*")}
    # The agent also lists the units that it manages, with one name at the start of each line.
    with contextlib.suppress(FileNotFoundError):
        lines = MANAGED_UNITS_PATH.read_text(encoding="utf-8").splitlines()
        units.update(line.split()[0] for line in lines if line.strip())
    units.discard(DISK_UNIT_NAME)  # This unit mounts the shared disk, and belongs to the cluster.
    # systemctl refuses the name of a template, such as `worker@.service`.
    return {unit for unit in units if "@." not in unit and not is_needed_on_every_node(unit)}


def is_needed_on_every_node(unit: str) -> bool:
    """Return whether the cluster itself needs a unit on every node, as it needs Apache."""
    return (SYSTEM_UNIT_DIR / f"{unit}.d" / "bootstrap.conf").exists()


def find_dependency_units() -> frozenset[str]:
    """Return the systemd services that the operator's service depends on, directly or indirectly.

    The search follows `DEPENDENCY_PROPERTIES`. It does not enter the targets that stand for the
    operating system, or the units that the cluster itself needs, such as Apache.
    """
    service_units = list_service_units()
    visited = {*service_units, *SYSTEM_TARGETS, DISK_UNIT_NAME, "active.target"}
    pending = service_units
    dependencies = set()
    while pending:
        related = set()
        for name, unit in query_units(pending, *DEPENDENCY_PROPERTIES).items():
            if not is_needed_on_every_node(name):
                dependencies.add(name)
                for key in DEPENDENCY_PROPERTIES:
                    related.update(unit.get(key, "").split())
        pending = {name for name in related - visited if name.endswith((".service", ".target"))}
        visited |= pending
    return frozenset(name for name in dependencies - service_units if name.endswith(".service"))


def find_units_to_start_after_mounts() -> frozenset[str]:
    """Return the service's dependencies that may be ordered after the shared disk's systemd unit.

    Units that start early in the boot, such as a DNS server, are left out, because a shutdown would
    deadlock: the disk's unit would wait for the early unit to stop, the early unit for the agent,
    and the agent for the disk's unit.
    """
    late_units = set()
    for name, unit in query_units(find_dependency_units(), "DefaultDependencies", "Before").items():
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
