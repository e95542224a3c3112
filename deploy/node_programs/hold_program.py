"""The program that `stop` and `start` run as root on a node, whatever agent that node has.

A *hold* keeps the service from starting on one node. It has three parts:

- The agent's record of manual stops lists every unit. A promotion then mounts the shared disk but
  starts none of these units, dpkg starts none either, and the node keeps the active role.
- A unit leaves that record when the operator starts it, as for loading a dump. So a rule for
  systemd-tmpfiles writes the whole record again at each boot. The agent also does so at
  each promotion, for as long as that rule exists.
- The service check is masked, because each server pulls it in. It thus stays in the record, and a
  failure of a database that runs alone causes no demotion. Timers and sockets outside the service
  are masked too, if they could start one of its units.
"""

import contextlib
import email.utils
import json
import os
import re
import time
from collections.abc import Collection, Iterator
from functools import partial
from pathlib import Path
from typing import Any

from agent.backup.records import has_unfinished_restore
from agent.directories.conf import read_directories_conf
from agent.directories.content import contains_files
from agent.directories.layout import SHARED_COPIES_NAME
from agent.directories.path_rules import MOUNT_POINT
from agent.service.dependency_table import STARTS_PROPERTIES, WANTED_BY_PROPERTIES, list_inverses
from agent.service.jobs import find_pulled_in_units
from agent.service.membership import Tie, query_members
from agent.service.records import (
    enabled_units,
    has_cluster_drop_in,
    list_pause_files,
    list_units_under_hold,
    parse_unit_list,
)
from agent.service.systemd import (
    DISK_UNIT,
    SERVICE_CHECK_UNIT,
    STOP_UNIT,
    TRIGGER_SUFFIXES,
    UNIT_PROPERTIES,
    Units,
    parse_units,
    sentinel_name,
)
from agent.util.files import sync_directory, write_atomic
from agent.util.json_codec import read_json
from agent.util.lock import acquire_agent_lock
from agent.util.paths import Paths
from agent.util.process_scan import (
    Process,
    find_processes,
    is_writing_to,
    list_open_files,
    read_device,
    read_process_cgroup,
)
from agent.util.systemctl import SystemdTimeoutError, run_systemd_command
from deploy.node_programs.node_files import read_file, remove_durably, write_durably
from deploy.node_programs.one_off_program import list_running_commands

PATHS = Paths()

SYSTEMCTL_TIMEOUT_SECONDS = 30
LOCK_TIMEOUT_SECONDS = 60
POLL_SECONDS = 0.2
BUSY_SECONDS = 2  # An unmount waits this long for a process to let go.
SETTLED_CYCLES = 2
"""The agent may overwrite the record with what it saw a cycle ago, but not after this many."""

RESTART_AGENT_SCRIPT = f"""
trap 'systemctl start loader.timer loader.service' EXIT
systemctl stop loader.timer loader.service
printf %s "$1" > {PATHS.manually_stopped_units}
rm -f {PATHS.hold_boot_rule}
sync {PATHS.manually_stopped_units} {PATHS.hold_boot_rule.parent}
"""
"""Ends a hold while the agent is stopped. An active node gives up its role meanwhile."""


# ---- systemd


def run_systemctl(*arguments: str) -> str:
    """Run systemctl, and return its output. Raises `OSError`."""
    return run_systemd_command("systemctl", *arguments, timeout_seconds=SYSTEMCTL_TIMEOUT_SECONDS)


def is_accepted_by_systemd(*arguments: str) -> bool:
    """Run systemctl, and return whether it has succeeded. Raises `SystemdTimeoutError`."""
    try:
        run_systemctl(*arguments)
    except SystemdTimeoutError:
        raise
    except OSError:
        return False
    return True


def show_units(names: Collection[str]) -> Units:
    """Return the properties of units. An alias is replaced by the name that it stands for."""
    if not names:
        return {}
    option = f"--property=Where,{','.join(UNIT_PROPERTIES)}"
    return parse_units(run_systemctl("show", option, "--", *sorted(names)))


def list_jobs() -> dict[str, str]:
    """Return the type of each of systemd's queued jobs, such as "stop", by the unit's name."""
    output = run_systemctl("list-jobs", "--no-legend", "--full")
    return dict(re.findall(r"^ *\d+ +(\S+) +(\S+)", output, re.MULTILINE))


# ---- The service on this node


def get_mask_list() -> Path:
    """Return the file that names the units which the hold has masked."""
    return PATHS.config_dir / "masked_by_stop"


def has_role() -> bool:
    """Return whether the agent lets the service start on this node."""
    return PATHS.start_allowed_flag.exists()


def is_held() -> bool:
    """Return whether the node has a hold, or a part of one."""
    return PATHS.hold_boot_rule.exists() or get_mask_list().exists()


def read_record() -> tuple[str, ...]:
    """Return the units in the agent's record of manual stops."""
    return parse_unit_list(read_file(PATHS.manually_stopped_units))


def format_record(units: Collection[str], switchover_until: int) -> str:
    """Return a record of manual stops.

    The agent clears a record that predates a switchover, so the record names the current one.
    """
    return " ".join([str(switchover_until), *sorted(units)]) if units else ""


def list_recorded_units() -> set[str]:
    """Return the units that the node's agent knows as the service, and that stop.sh would stop."""
    names = list_units_under_hold(PATHS)
    # systemctl refuses the name of a template.
    return {name for name in names if "@." not in name and not has_cluster_drop_in(PATHS, name)}


def add_unrecorded_units(recorded: Units) -> Units:
    """Add the other units that may run only on the active node, which its agent may not know."""
    members = query_members(recorded, properties=["Where"])
    return dict(recorded) | {
        name: member.unit
        for name, member in members.items()
        if Tie.ACTIVE_ONLY in member.ties and name not in (DISK_UNIT, STOP_UNIT)
    }


def find_permanent_units(units: Units) -> set[str]:
    """Return those of the units that a promotion starts. The agent keeps no job in its record."""
    primary = list_recorded_units().intersection(enabled_units(PATHS))
    roots = show_units(primary).keys() & units.keys()
    for name, unit in units.items():
        if unit.related(*WANTED_BY_PROPERTIES) - units.keys() and not unit["TriggeredBy"]:
            roots.add(name)
    return find_pulled_in_units(roots, units, within=set(units), skipping=TRIGGER_SUFFIXES)


def list_escaped_cgroups() -> list[str]:
    """Return the cgroups that the start of the service has left outside its units."""
    return " ".join(read_file(PATHS.suspect_list).split("\n")[2:]).split()


def list_populated_cgroups() -> list[Path]:
    """Return the cgroups of the service that have processes."""
    names = ["active.slice", *read_file(PATHS.cgroup_list).split(), *list_escaped_cgroups()]
    cgroups = [Path(PATHS.root, "sys/fs/cgroup", name.lstrip("/")) for name in names]
    return [cgroup for cgroup in cgroups if "populated 1" in read_file(cgroup / "cgroup.events")]


def list_shared_directories() -> list[str]:
    """Return the directories in which the service finds the data of the shared disk."""
    if not (PATHS.agent_unit.with_name("active.target.wants") / DISK_UNIT).is_symlink():
        return []
    return sorted(map(str, read_directories_conf(PATHS.root).directories)) or [MOUNT_POINT]


def is_mounted(directory: str) -> bool:
    """Return whether a shared directory is mounted from the shared disk, and is writable."""
    # A read-only tmpfs covers a directory whose shared copy is not mounted.
    return os.path.ismount(directory) and not os.statvfs(directory).f_flag & os.ST_RDONLY


def list_mount_units(units: Units) -> dict[str, str]:
    """Return the mount point of each mount unit of the service, by the unit's name."""
    return {name: unit["Where"] for name, unit in units.items() if name.endswith(".mount")}


# ---- Processes that use the data


def describe_use(process: Process, directory: Path, *, has_writes: bool) -> str:
    """Return a clause about a process that uses a directory."""
    verb = "is writing to" if has_writes else "is using"
    return f"process {process.pid} ({process.name}) {verb} {directory}"


def describe_writers(directories: list[str]) -> Iterator[str]:
    """Yield a clause for each process that has a file in the directories open for writing."""
    for directory in map(Path, directories):
        for process in sorted(find_processes(partial(is_writing_to, directory=directory))):
            yield describe_use(process, directory, has_writes=True)


def describe_users(directories: list[str]) -> Iterator[str]:
    """Yield a clause for each process outside the service that keeps a directory mounted."""
    # A demotion ends the processes of these cgroups, or they let go of the disk by themselves.
    dependencies = read_directories_conf(PATHS.root).dependency_units
    names = ["active.slice", DISK_UNIT, "disk-task@", *dependencies]
    exempt_cgroups = [f"/{name}" for name in names] + read_file(PATHS.cgroup_list).split()

    def is_user(pid: int, directory: Path) -> bool:
        if any(exempt in read_process_cgroup(pid) for exempt in exempt_cgroups):
            return False
        # A process may have entered the directory before the data was mounted there.
        return directory.stat().st_dev in map(read_device, list_open_files(pid, directory))

    for directory in map(Path, directories):
        writers = find_processes(partial(is_writing_to, directory=directory))
        users = find_processes(partial(is_user, directory=directory))
        for process in (*sorted(users & writers), *sorted(users - writers)):
            yield describe_use(process, directory, has_writes=process in writers)


def find_data_user() -> str:
    """Return a clause about a process that would keep the data from being unmounted, or ""."""
    if list_running_commands():
        return "a command of `active-passive run` is running"
    directories = list_shared_directories()
    if directories:
        directories.append(MOUNT_POINT)
    units = show_units(list_recorded_units())
    mount_points = list_mount_units(units)
    directories += [path for name, path in mount_points.items() if not units[name].is_down]
    deadline = time.monotonic() + BUSY_SECONDS
    while (user := next(describe_users(directories), "")) and time.monotonic() < deadline:
        time.sleep(POLL_SECONDS)
    return user


# ---- Putting a hold in place


def write_boot_rule(record: str) -> None:
    """Make systemd-tmpfiles write the record of manual stops at each boot."""
    argument = record.replace("\\", "\\\\").replace("%", "%%")
    text = (
        "# `active-passive stop` has written this file, and `active-passive start` removes it.\n"
        f"f+! {Paths().manually_stopped_units} 0644 root root - {argument}\n"
    )
    if read_file(PATHS.hold_boot_rule) != text:
        write_durably(PATHS.hold_boot_rule, text)


def find_outside_triggers(units: Units) -> set[str]:
    """Return the timers, paths and sockets that are not part of the service, but could start it."""
    owners: set[str] = set()
    for unit in units.values():
        owners |= unit.related(*list_inverses(STARTS_PROPERTIES))
    triggers: set[str] = set()
    for name, unit in show_units(owners | units.keys()).items():
        for trigger in unit.related("TriggeredBy"):
            # The socket of another daemon must stay open, because it may be that of sshd.
            if name in units or trigger.endswith(TRIGGER_SUFFIXES):
                triggers.add(trigger)
    return {name for name, unit in show_units(triggers - units.keys()).items() if not unit.is_down}


def mask_units(names: Collection[str]) -> None:
    """Stop and mask units, and list them for `unmask_units`."""
    mask_dir = PATHS.dropped_units_dir  # A mask here also hides a file in /etc/systemd/system.
    missing = [name for name in names if not (mask_dir / name).is_symlink()]
    if not missing:
        return
    listed = {*read_file(get_mask_list()).split(), *missing}
    write_durably(get_mask_list(), "".join(f"{name}\n" for name in sorted(listed)))
    mask_dir.mkdir(exist_ok=True)
    for name in missing:
        (mask_dir / name).symlink_to("/dev/null")
    sync_directory(mask_dir)
    is_accepted_by_systemd("stop", "--job-mode=ignore-dependencies", "--", *missing)
    run_systemctl("daemon-reload")


def try_start_sentinels(units: Collection[str]) -> bool:
    """Start the targets from whose stop the agent learns that somebody has stopped a unit.

    Return whether they have started. A demotion at the same moment cancels their start.
    """
    sentinels = map(sentinel_name, units)
    return is_accepted_by_systemd("start", "--job-mode=ignore-dependencies", "--", *sentinels)


def enforce_hold(units: Units, permanent: set[str], record: str) -> str:
    """Repair what is missing from the hold, and return what that was, or "" if nothing was."""
    jobs = list_jobs()
    busy = sorted(name for name, unit in units.items() if name in jobs or not unit.is_down)
    unrecorded = sorted(permanent.difference(read_record()))
    if unrecorded:
        write_durably(PATHS.manually_stopped_units, record)
    # The agent would resume the timers that it has paused for a handover.
    PATHS.paused_triggers.unlink(missing_ok=True)
    is_stopping = bool(busy) and all(jobs.get(name) == "stop" for name in busy)
    # On a node without the role, the agent stops whatever runs.
    if has_role() and (busy or unrecorded) and not is_stopping:
        if not busy:
            # Without a new stop request, a unit that went down with a dependency counts as failed.
            try_start_sentinels(units)
        # The slice also has the instances that a socket has started for its connections.
        is_accepted_by_systemd("stop", "--no-block", "--", "active.slice", *units)
    if busy:
        return f"systemd has not stopped {', '.join(busy)} yet"
    if unrecorded:
        return f"the agent has not recorded the stop of {', '.join(unrecorded)}"
    return end_remaining_processes(jobs)


def end_remaining_processes(jobs: dict[str, str]) -> str:
    """Kill what has outlived its unit, as a demotion does. Return "" if nothing has."""
    cgroups = list_populated_cgroups()
    if cgroups and "active.slice" not in jobs:
        # systemd would restart an escaped service after a kill.
        names = (name.rpartition("/")[2].removeprefix("_") for name in list_escaped_cgroups())
        if escaped := [name for name in names if name.endswith(".service")]:
            is_accepted_by_systemd("stop", "--no-block", "--", *escaped)
        for cgroup in cgroups:
            with contextlib.suppress(FileNotFoundError):
                (cgroup / "cgroup.kill").write_text("1", encoding="utf-8")
    return "processes of the service are still running" if cgroups else ""


def find_data_obstacle() -> str:
    """Return why the operator must not touch the data on this node yet, or "" if nothing is."""
    if not has_role() or not PATHS.probe.exists():
        return "the node is not active"
    # Each of these may start a unit when it ends.
    if (PATHS.runtime_dir / "dpkg/process").exists() or "patch.service" in list_jobs():
        return "packages are being installed"
    if list_pause_files(PATHS):
        return "disk.py is moving a directory"
    directories = list_shared_directories()
    for directory in directories:
        if not is_mounted(directory):
            return f"{directory} is not mounted from the shared disk, or is read-only"
    return next(describe_writers(directories), "")


def read_status_time() -> int:
    """Return when the agent last ended an election cycle, or 0."""
    with contextlib.suppress(FileNotFoundError):
        return PATHS.status.stat().st_mtime_ns
    return 0


def hold_service(switchover_until: int, needs_data: bool, seconds: float) -> dict[str, Any]:
    """Stop the service on this node and hold it, waiting for at most `seconds`.

    With `needs_data`, the node must also be active, and have the shared directories. Return the
    node's report, whose `obstacle` is empty only if the hold is confirmed.
    """
    deadline = time.monotonic() + seconds
    status_times: set[int] = set()
    mask_units(find_outside_triggers(add_unrecorded_units(show_units(list_recorded_units()))))
    while True:
        recorded = show_units(list_recorded_units())
        units = add_unrecorded_units(recorded)
        if not units:
            return read_report() | {"obstacle": "the service is not installed"}
        record = format_record(units, switchover_until)
        write_boot_rule(record)
        obstacle = enforce_hold(units, find_permanent_units(recorded), record)
        if not obstacle and SERVICE_CHECK_UNIT in units:
            mask_units([SERVICE_CHECK_UNIT])
        if not obstacle and needs_data:
            obstacle = find_data_obstacle()
        status_times = set() if obstacle else status_times | {read_status_time()}
        if len(status_times) > SETTLED_CYCLES:
            return finish_hold(units)
        if time.monotonic() > deadline:
            return read_report() | {"obstacle": obstacle or "the agent is not running"}
        time.sleep(POLL_SECONDS)


def finish_hold(units: Units) -> dict[str, Any]:
    """Leave the stopped units as a promotion would, and return the node's report."""
    if not has_role():
        return read_report()
    killed = sorted(name for name, unit in units.items() if unit["Result"] == "timeout")
    # A unit that has reached its start limit would refuse the operator's start.
    is_accepted_by_systemd("reset-failed", "--", *units)
    # A stopped sentinel would make a unit count as left behind once its database runs again.
    obstacle = "" if try_start_sentinels(units) else "systemd is still stopping the service"
    writer = next(describe_writers(list_shared_directories()), "")
    return read_report() | {"obstacle": obstacle, "killed_units": killed, "writer": writer}


# ---- Lifting a hold


def run_as_unit(script: str, *arguments: str, seconds: float) -> None:
    """Run a shell script so that it outlives a lost connection, and leaves no agent stopped."""
    argv = ["systemd-run", "--quiet", "--wait", "--collect", "--service-type=oneshot"]
    argv += ["--description=Cluster: lift the hold"]  # The agent never takes this for an escape.
    argv += ["sh", "-ec", script, "sh", *arguments]
    # systemd would replace a variable in these arguments.
    run_systemd_command(*(word.replace("$", "$$") for word in argv), timeout_seconds=seconds)


def unmask_units() -> None:
    """Undo `mask_units`."""
    masked = read_file(get_mask_list()).split()
    for name in masked:
        remove_durably(PATHS.dropped_units_dir / name)
    run_systemctl("daemon-reload")
    if triggers := [name for name in masked if name != SERVICE_CHECK_UNIT]:
        is_accepted_by_systemd("start", "--no-block", "--", *triggers)
    remove_durably(get_mask_list())


def forget_failed_starts() -> None:
    """Make a passive agent forget how its last starts have failed. Its votes and its backoff stay.

    If the connection is lost meanwhile, the agent's timer starts it again.
    """
    recent_turns = PATHS.runtime_dir / "recent_turns.json"
    turns: Any = read_json(recent_turns)
    state: Any = read_json(PATHS.state)
    if not (turns or {}).get("failure") and not (state or {}).get("late_starts"):
        return
    try:
        run_systemctl("stop", "loader.service")
        # The timer may start the agent at any time, but it does not run without this lock.
        with acquire_agent_lock(PATHS, LOCK_TIMEOUT_SECONDS):
            recent_turns.unlink(missing_ok=True)
            # The node's agent may know other keys than this program, and they must stay.
            if state := read_json(PATHS.state):
                write_atomic(PATHS.state, json.dumps(state | {"late_starts": 0}))
    finally:
        run_systemctl("start", "loader.service")


def release_passive_node(should_forget_failures: bool, kept_units: Collection[str] = ()) -> None:
    """Lift the hold of a node that does not have the active role, except for `kept_units`."""
    unmask_units()
    remove_durably(PATHS.hold_boot_rule)
    write_durably(PATHS.manually_stopped_units, format_record(kept_units, 0))
    if not should_forget_failures:
        return
    is_accepted_by_systemd("reset-failed", "--", "active.target", *list_recorded_units())
    forget_failed_starts()


def resume_service(kept_units: list[str], switchover_until: int, seconds: float) -> None:
    """Lift the hold of the active node, and let a new promotion start all but `kept_units`.

    A promotion knows which units to start, and sends no clients before they are ready. It follows a
    demotion, which flushes the restored files to the shared disk.
    """
    unmask_units()
    run_as_unit(RESTART_AGENT_SCRIPT, format_record(kept_units, switchover_until), seconds=seconds)


# ---- Reports


def list_guarded_cron_files() -> list[str]:
    """Return the cron files with jobs for the active node, which a hold does not stop."""
    patterns = ("etc/crontab", "etc/cron.*/*", "var/spool/cron/crontabs/*")
    paths = [path for each in patterns for path in Path(PATHS.root).glob(each) if path.is_file()]
    return [str(path) for path in sorted(paths) if "active.target" in read_file(path)]


def read_installed_hash() -> str:
    """Return the hash of the version that the node has last installed, or "" if that has failed."""
    is_installed = (PATHS.config_dir / "setup.done").exists()
    return read_file(PATHS.config_dir / "setup.version").strip() if is_installed else ""


def is_restore_unfinished() -> bool | None:
    """Return whether `restore` has left incomplete data, or None without the shared disk."""
    copies = PATHS.shared_disk / SHARED_COPIES_NAME
    was_mounted = copies.is_dir()
    if has_unfinished_restore(PATHS.shared_disk):
        return True
    return False if was_mounted and copies.is_dir() else None


def read_report() -> dict[str, Any]:
    """Return the fields of a `NodeReport`."""
    units = show_units(list_recorded_units())
    directories = list_shared_directories()
    return {
        "status": read_file(PATHS.status),
        "date": email.utils.formatdate(usegmt=True),
        "has_probe": PATHS.probe.exists(),
        "has_role": has_role(),
        "is_held": is_held(),
        "recorded_units": read_record(),
        "running_units": [name for name, unit in units.items() if not unit.is_down],
        "cron_files": list_guarded_cron_files(),
        "directories": directories,
        "has_files": {path: contains_files(Path(path)) for path in filter(is_mounted, directories)},
        "mount_units": sorted(list_mount_units(units)),
        "restore_unfinished": is_restore_unfinished(),
        "installed_hash": read_installed_hash(),
    }
