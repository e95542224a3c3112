"""The program that `stop` and `start` run as root on a node, whatever agent that node has.

`NodeAccess.call` sends it to the node, so only the standard library is available.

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
import glob
import os
import re
import subprocess
import time
from collections.abc import Collection, Iterator
from pathlib import Path
from typing import Any

ROOT = Path("/")
RECORD_FILE = "etc/bootstrap/stopped"
BOOT_RULE_FILE = "etc/tmpfiles.d/stop-of-cluster.conf"  # The agent reports whether this exists.
CHECK_UNIT = "service-check.service"
MASK_DIR = "etc/systemd/system.control"  # A mask here also hides a file in /etc/systemd/system.
MASK_LIST_FILE = "etc/bootstrap/masked_by_stop"
DISK_UNIT = "active-disk.service"
DISK_MOUNT_POINT = "/srv/active"
UNIT_DIR = "etc/systemd/system"
TRIGGER_SUFFIXES = (".timer", ".path")
UNIT_PROPERTIES = (
    "Id,ActiveState,Result,Wants,Upholds,Requires,BindsTo,WantedBy,UpheldBy,RequiredBy,BoundBy,"
    "TriggeredBy,Where"
)
PULLS_IN_PROPERTIES = ("Wants", "Upholds", "Requires", "BindsTo")

SYSTEMCTL_TIMEOUT_SECONDS = 30
POLL_SECONDS = 0.2
BUSY_SECONDS = 2  # An unmount waits this long for a process to let go.
SETTLED_CYCLES = 2
"""The agent may overwrite the record with what it saw a cycle ago, but not after this many."""

RESTART_AGENT_SCRIPT = """
trap 'systemctl start loader.timer loader.service' EXIT
systemctl stop loader.timer loader.service
printf %s "$1" > /etc/bootstrap/stopped
rm -f /etc/tmpfiles.d/stop-of-cluster.conf
sync /etc/bootstrap/stopped /etc/tmpfiles.d
"""
"""Ends a hold while the agent is stopped. An active node gives up its role meanwhile."""

FORGET_FAILURES_SCRIPT = """
trap 'systemctl start loader.service' EXIT
systemctl stop loader.service
cd /run/bootstrap
rm -f recent_turns.json
sed -i -E 's/"late_starts": [0-9]+/"late_starts": 0/' state.json
"""
"""Makes a passive agent forget how its last starts have failed. Its votes and its backoff stay."""

Units = dict[str, dict[str, str]]
"""The properties of each unit, by the unit's name."""


# ---- Files and systemd


def read_file(name: str) -> str:
    """Return the beginning of a text file, or "" if the file does not exist."""
    try:
        with (ROOT / name).open(encoding="utf-8", errors="replace") as file:
            return file.read(1 << 17)
    except FileNotFoundError:
        return ""


def sync_path(path: Path) -> None:
    """Flush a file or a directory to the disk."""
    descriptor = os.open(path, os.O_RDONLY)
    os.fsync(descriptor)
    os.close(descriptor)


def write_durably(name: str, text: str) -> None:
    """Replace a file atomically, so that a power cut leaves either its old or its new text."""
    path = ROOT / name
    path.parent.mkdir(parents=True, exist_ok=True)
    staged = path.with_name(f".{path.name}.operator")
    staged.write_text(text, encoding="utf-8")
    staged.chmod(0o644)
    sync_path(staged)
    staged.replace(path)
    sync_path(path.parent)


def remove_durably(name: str) -> None:
    """Remove a file or a link if it exists, so that a power cut does not bring it back."""
    with contextlib.suppress(FileNotFoundError):
        (ROOT / name).unlink()
        sync_path((ROOT / name).parent)


def run_systemctl(*arguments: str, check: bool = True) -> str:
    """Run systemctl, and return its output."""
    return subprocess.run(
        ["systemctl", *arguments],
        stdout=subprocess.PIPE,
        text=True,
        timeout=SYSTEMCTL_TIMEOUT_SECONDS,
        check=check,
    ).stdout


def show_units(names: Collection[str]) -> Units:
    """Return the properties of units. An alias is replaced by the name that it stands for."""
    if not names:
        return {}
    output = run_systemctl("show", f"--property={UNIT_PROPERTIES}", "--", *sorted(names))
    units = {}
    for paragraph in output.strip().split("\n\n"):
        properties = dict(re.findall(r"^(\w+)=(.*)$", paragraph, re.MULTILINE))
        units[properties["Id"]] = properties
    return units


def list_related_units(unit: dict[str, str], *properties: str) -> set[str]:
    """Return the units that a unit lists in the given properties."""
    words = " ".join(unit.get(name, "") for name in properties).split()
    # systemctl quotes a name that contains a backslash, and doubles the backslash.
    return {word.strip('"').replace("\\\\", "\\") for word in words}


def list_jobs() -> dict[str, str]:
    """Return the type of each of systemd's queued jobs, such as "stop", by the unit's name."""
    output = run_systemctl("list-jobs", "--no-legend", "--full")
    return dict(re.findall(r"^ *\d+ +(\S+) +(\S+)", output, re.MULTILINE))


def is_down(unit: dict[str, str]) -> bool:
    """Return whether a unit is neither running, starting nor stopping."""
    return unit["ActiveState"] in ("inactive", "failed")


# ---- The service on this node


def get_page_path(name: str) -> Path:
    """Return the path of a page that the node's Apache serves."""
    has_dedicated_apache = (ROOT / "etc/apache2-bootstrap").is_dir()
    return ROOT / "var/www" / ("bootstrap" if has_dedicated_apache else "html") / name


def has_role() -> bool:
    """Return whether the agent lets the service start on this node."""
    return (ROOT / "run/bootstrap/starts").exists()


def is_held() -> bool:
    """Return whether the node has a hold, or a part of one."""
    return (ROOT / BOOT_RULE_FILE).exists() or (ROOT / MASK_LIST_FILE).exists()


def read_record() -> list[str]:
    """Return the units in the agent's record of manual stops, where they follow a number."""
    return read_file(RECORD_FILE).split()[1:]


def format_record(units: Collection[str], switchover_until: int) -> str:
    """Return a record of manual stops.

    The agent clears a record that predates a switchover, so the record names the current one.
    """
    return " ".join([str(switchover_until), *sorted(units)]) if units else ""


def list_service_units(*, only_primary: bool = False) -> set[str]:
    """Return the units of the service, or only those that `active.target` starts itself."""
    names = {link.name for link in ROOT.glob(f"{UNIT_DIR}/active.target.[ruw]*/*.*")}
    # In this list of the agent, a second word names the unit that pulls the first one in.
    for words in map(str.split, read_file("etc/bootstrap/service").splitlines()):
        if len(words) == 1 or (words and not only_primary):
            names.add(words[0])
    return {
        name
        for name in names - {DISK_UNIT, "stop-active.service"}
        if "@." not in name  # systemctl refuses the name of a template.
        if not (ROOT / UNIT_DIR / f"{name}.d/bootstrap.conf").exists()  # The cluster needs it.
    }


def find_permanent_units(units: Units) -> set[str]:
    """Return the units that a promotion starts. The agent keeps no job in its record."""
    pending = list(show_units(list_service_units(only_primary=True)).keys() & units.keys())
    for name, unit in units.items():
        outside_owners = list_related_units(unit, "WantedBy", "UpheldBy") - units.keys()
        if outside_owners and not unit.get("TriggeredBy"):
            pending.append(name)
    permanent = set(pending)
    while pending:
        name = pending.pop()
        if name.endswith(TRIGGER_SUFFIXES):
            continue
        pulled_in = list_related_units(units[name], *PULLS_IN_PROPERTIES) & units.keys()
        pending += pulled_in - permanent
        permanent |= pulled_in
    return permanent


def list_populated_cgroups() -> list[Path]:
    """Return the cgroups of the service that have processes."""
    names = ["active.slice", *read_file("run/bootstrap/groups").split()]
    paths = [f"sys/fs/cgroup/{name.lstrip('/')}" for name in names]
    return [ROOT / path for path in paths if "populated 1" in read_file(f"{path}/cgroup.events")]


def list_shared_directories() -> list[str]:
    """Return the directories in which the service finds the data of the shared disk."""
    if not (ROOT / UNIT_DIR / "active.target.wants" / DISK_UNIT).is_symlink():
        return []
    settings = read_file(f"{UNIT_DIR}/{DISK_UNIT}.d/directories.conf")
    return re.findall("^X-Directory=(.*)$", settings, re.MULTILINE) or [DISK_MOUNT_POINT]


def list_mount_units(units: Units) -> dict[str, str]:
    """Return the mount point of each mount unit of the service, by the unit's name."""
    return {name: unit["Where"] for name, unit in units.items() if name.endswith(".mount")}


# ---- Processes that use the data


def find_open_files(pattern: str, directories: list[str]) -> Iterator[tuple[Path, str]]:
    """Yield each link below /proc/PID that matches a pattern and leads into one of the directories.

    Each link comes with its directory.
    """
    # Up to Python 3.11, `Path.glob` raises an error if a process ends meanwhile.
    for link in map(Path, glob.iglob(f"/proc/[0-9]*/{pattern}")):  # noqa: PTH207
        with contextlib.suppress(OSError):  # The process may have ended.
            target = link.readlink()
            yield from ((link, each) for each in directories if target.is_relative_to(each))


def describe_process(process: Path) -> str:
    """Return the ID and the name of a process, given its directory in /proc. Raises `OSError`."""
    program = (process / "comm").read_text(encoding="utf-8", errors="replace").strip()
    return f"process {process.name} ({program})"


def describe_writers(directories: list[str]) -> Iterator[str]:
    """Yield a clause for each process that has a file in the directories open for writing."""
    for link, directory in find_open_files("fd/*", directories):
        with contextlib.suppress(OSError):
            # The mode of such a link shows how the file was opened.
            if link.lstat().st_mode & 0o200:
                yield f"{describe_process(link.parents[1])} is writing to {directory}"


def list_cgroups_that_demotion_ends() -> list[str]:
    """Return parts of the paths of the cgroups whose processes let go of the disk by themselves."""
    settings = read_file(f"{UNIT_DIR}/{DISK_UNIT}.d/directories.conf")
    dependencies = re.findall("^Before=(.*)$", settings, re.MULTILINE)
    names = ["active.slice", DISK_UNIT, "disk-task@", *dependencies]
    return [f"/{name}" for name in names] + read_file("run/bootstrap/groups").split()


def describe_users(directories: list[str]) -> Iterator[str]:
    """Yield a clause for each process outside the service that keeps a directory mounted."""
    exempt_cgroups = list_cgroups_that_demotion_ends()
    for pattern in ("fd/*", "cwd", "root", "exe", "map_files/*"):
        for link, directory in find_open_files(pattern, directories):
            process = Path(*link.parts[:3])
            parent = Path(directory).parent
            with contextlib.suppress(OSError):
                cgroup = (process / "cgroup").read_text(encoding="utf-8", errors="replace")
                if any(exempt in cgroup for exempt in exempt_cgroups):
                    continue
                if link.stat().st_dev != Path(directory).stat().st_dev:
                    continue  # The process entered the directory before the data was mounted there.
                # The links of a process in a container show that container's paths.
                if pattern == "root" or parent.samefile(f"{process}/root{parent}"):
                    is_writing = pattern == "fd/*" and link.lstat().st_mode & 0o200
                    verb = "is writing to" if is_writing else "is using"
                    yield f"{describe_process(process)} {verb} {directory}"


def find_data_user() -> str:
    """Return a clause about a process that would keep the data from being unmounted, or ""."""
    directories = list_shared_directories()
    if directories:
        directories.append(DISK_MOUNT_POINT)
    units = show_units(list_service_units())
    mount_points = list_mount_units(units)
    directories += [path for name, path in mount_points.items() if not is_down(units[name])]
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
        f"f+! /{RECORD_FILE} 0644 root root - {argument}\n"
    )
    if read_file(BOOT_RULE_FILE) != text:
        write_durably(BOOT_RULE_FILE, text)


def find_outside_triggers(units: Units) -> set[str]:
    """Return the timers, paths and sockets that are not part of the service, but could start it."""
    owners: set[str] = set()
    for unit in units.values():
        owners |= list_related_units(unit, "WantedBy", "UpheldBy", "RequiredBy", "BoundBy")
    triggers: set[str] = set()
    for name, unit in show_units(owners | units.keys()).items():
        for trigger in list_related_units(unit, "TriggeredBy"):
            # The socket of another daemon must stay open, because it may be that of sshd.
            if name in units or trigger.endswith(TRIGGER_SUFFIXES):
                triggers.add(trigger)
    return {name for name, unit in show_units(triggers - units.keys()).items() if not is_down(unit)}


def mask_units(names: Collection[str]) -> None:
    """Stop and mask units, and list them for `unmask_units`."""
    missing = [name for name in names if not (ROOT / MASK_DIR / name).is_symlink()]
    if not missing:
        return
    listed = {*read_file(MASK_LIST_FILE).split(), *missing}
    write_durably(MASK_LIST_FILE, "".join(f"{name}\n" for name in sorted(listed)))
    (ROOT / MASK_DIR).mkdir(exist_ok=True)
    for name in missing:
        (ROOT / MASK_DIR / name).symlink_to("/dev/null")
    sync_path(ROOT / MASK_DIR)
    run_systemctl("stop", "--job-mode=ignore-dependencies", "--", *missing, check=False)
    run_systemctl("daemon-reload")


def try_start_sentinels(units: Collection[str]) -> bool:
    """Start the targets from whose stop the agent learns that somebody has stopped a unit.

    Return whether they have started. A demotion at the same moment cancels their start.
    """
    sentinels = [f"wanted@{name}.target" for name in units]
    try:
        run_systemctl("start", "--job-mode=ignore-dependencies", "--", *sentinels)
    except subprocess.CalledProcessError:
        return False
    return True


def enforce_hold(units: Units, permanent: set[str], record: str) -> str:
    """Repair what is missing from the hold, and return what that was, or "" if nothing was."""
    jobs = list_jobs()
    busy = sorted(name for name, unit in units.items() if name in jobs or not is_down(unit))
    unrecorded = sorted(permanent.difference(read_record()))
    if unrecorded:
        write_durably(RECORD_FILE, record)
    # The agent would resume the timers that it has paused for a handover.
    (ROOT / "run/bootstrap/paused").unlink(missing_ok=True)
    is_stopping = bool(busy) and all(jobs.get(name) == "stop" for name in busy)
    # On a node without the role, the agent stops whatever runs.
    if has_role() and (busy or unrecorded) and not is_stopping:
        if not busy:
            # Without a new stop request, a unit that went down with a dependency counts as failed.
            try_start_sentinels(units)
        # The slice also has the instances that a socket has started for its connections.
        run_systemctl("stop", "--no-block", "--", "active.slice", *units, check=False)
    if busy:
        return f"systemd has not stopped {', '.join(busy)} yet"
    if unrecorded:
        return f"the agent has not recorded the stop of {', '.join(unrecorded)}"
    return end_remaining_processes(jobs)


def end_remaining_processes(jobs: dict[str, str]) -> str:
    """Kill what has outlived its unit, as a demotion does. Return "" if nothing has."""
    cgroups = list_populated_cgroups()
    if cgroups and "active.slice" not in jobs:
        for cgroup in cgroups:
            with contextlib.suppress(FileNotFoundError):
                (cgroup / "cgroup.kill").write_text("1", encoding="utf-8")
    return "processes of the service are still running" if cgroups else ""


def find_data_obstacle() -> str:
    """Return why the operator must not touch the data on this node yet, or "" if nothing is."""
    if not has_role() or not get_page_path("probe.html").exists():
        return "the node is not active"
    # Each of these may start a unit when it ends.
    if (ROOT / "run/bootstrap/dpkg/process").exists() or "patch.service" in list_jobs():
        return "packages are being installed"
    if any(ROOT.glob("etc/bootstrap/paused-for-*")):
        return "disk.py is moving a directory"
    directories = list_shared_directories()
    for directory in directories:
        # A read-only tmpfs covers a directory whose shared copy is not mounted.
        if not os.path.ismount(directory) or os.statvfs(directory).f_flag & os.ST_RDONLY:
            return f"{directory} is not mounted from the shared disk, or is read-only"
    return next(describe_writers(directories), "")


def read_status_time() -> int:
    """Return when the agent last ended an election cycle, or 0."""
    with contextlib.suppress(FileNotFoundError):
        return get_page_path("status.json").stat().st_mtime_ns
    return 0


def hold_service(switchover_until: int, needs_data: bool, seconds: float) -> dict[str, Any]:
    """Stop the service on this node and hold it, waiting for at most `seconds`.

    With `needs_data`, the node must also be active, and have the shared directories. Return the
    node's report, whose `obstacle` is empty only if the hold is confirmed.
    """
    deadline = time.monotonic() + seconds
    status_times: set[int] = set()
    mask_units(find_outside_triggers(show_units(list_service_units())))
    while True:
        units = show_units(list_service_units())
        if not units:
            return read_report() | {"obstacle": "the service is not installed"}
        record = format_record(units, switchover_until)
        write_boot_rule(record)
        obstacle = enforce_hold(units, find_permanent_units(units), record)
        if not obstacle and CHECK_UNIT in units:
            mask_units([CHECK_UNIT])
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
    killed = sorted(name for name, unit in units.items() if unit.get("Result") == "timeout")
    # A unit that has reached its start limit would refuse the operator's start.
    run_systemctl("reset-failed", "--", *units, check=False)
    # A stopped sentinel would make a unit count as left behind once its database runs again.
    obstacle = "" if try_start_sentinels(units) else "systemd is still stopping the service"
    writer = next(describe_writers(list_shared_directories()), "")
    return read_report() | {"obstacle": obstacle, "killed_units": killed, "writer": writer}


# ---- Lifting a hold


def run_as_unit(script: str, *arguments: str, seconds: float) -> None:
    """Run a shell script so that it outlives a lost connection, and leaves no agent stopped."""
    argv = ["systemd-run", "--quiet", "--wait", "--collect", "--service-type=oneshot"]
    argv += ["sh", "-ec", script, "sh", *arguments]
    # systemd would replace a variable in these arguments.
    subprocess.run([word.replace("$", "$$") for word in argv], timeout=seconds, check=True)


def unmask_units() -> None:
    """Undo `mask_units`."""
    masked = read_file(MASK_LIST_FILE).split()
    for name in masked:
        remove_durably(f"{MASK_DIR}/{name}")
    run_systemctl("daemon-reload")
    if triggers := [name for name in masked if name != CHECK_UNIT]:
        run_systemctl("start", "--no-block", "--", *triggers, check=False)
    remove_durably(MASK_LIST_FILE)


def release_passive_node(should_forget_failures: bool, kept_units: Collection[str] = ()) -> None:
    """Lift the hold of a node that does not have the active role, except for `kept_units`."""
    unmask_units()
    remove_durably(BOOT_RULE_FILE)
    write_durably(RECORD_FILE, format_record(kept_units, 0))
    if not should_forget_failures:
        return
    run_systemctl("reset-failed", "--", "active.target", *list_service_units(), check=False)
    has_late_start = re.search(r'"late_starts": [1-9]', read_file("run/bootstrap/state.json"))
    has_failed_start = re.search(r'"failure": "[^"]', read_file("run/bootstrap/recent_turns.json"))
    if has_late_start or has_failed_start:
        run_as_unit(FORGET_FAILURES_SCRIPT, seconds=2 * SYSTEMCTL_TIMEOUT_SECONDS)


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
    paths = [path for pattern in patterns for path in ROOT.glob(pattern) if path.is_file()]
    names = [str(path.relative_to(ROOT)) for path in sorted(paths)]
    return [f"/{name}" for name in names if "active.target" in read_file(name)]


def read_installed_hash() -> str:
    """Return the hash of the version that the node has last installed, or "" if that has failed."""
    is_installed = (ROOT / "etc/bootstrap/setup.done").exists()
    return read_file("etc/bootstrap/setup.version").strip() if is_installed else ""


def read_report() -> dict[str, Any]:
    """Return the fields of a `NodeReport`."""
    units = show_units(list_service_units())
    return {
        "status": read_file(str(get_page_path("status.json").relative_to(ROOT))),
        "date": email.utils.formatdate(usegmt=True),
        "has_probe": get_page_path("probe.html").exists(),
        "has_role": has_role(),
        "is_held": is_held(),
        "recorded_units": read_record(),
        "running_units": [name for name, unit in units.items() if not is_down(unit)],
        "cron_files": list_guarded_cron_files(),
        "directories": list_shared_directories(),
        "mount_units": sorted(list_mount_units(units)),
        "installed_hash": read_installed_hash(),
    }
