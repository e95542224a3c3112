"""Restarts the units that are not kept running, so that none of them sees files of two versions.

The files change only while a *gate* is closed. That is a unit which keeps starting, and which the
other units are ordered after. So systemd queues every start, also one by a socket or a timer.
"""

import graphlib
import time
from collections.abc import Collection, Iterable
from typing import NamedTuple

from agent.service.dependencies import hard_dependencies
from agent.service.failures import count_crashes, read_check_failure
from agent.service.jobs import find_jobs, find_pulled_in_units
from agent.service.membership import describe_units
from agent.service.records import (
    enabled_units,
    known_units,
    read_service_record,
    read_shipped_units,
)
from agent.service.systemd import (
    ACTIVE_ENTER,
    DISK_UNIT,
    INACTIVE_EXIT,
    SERVICE_CHECK_UNIT,
    STOP_UNIT,
    Unit,
    Units,
    get_template_name,
)
from agent.util.paths import Paths
from agent.util.programs import ProgramError, run_program

GATE_UNIT = "switch-gate.service"
"""generator.sh and the cron launcher order the units after it whose names are not known yet."""
CRON_SCOPE_DESCRIPTION = "Cron job "
ALONE = "--job-mode=ignore-requirements"
"""systemd still obeys the order, but does not pass the request on to a kept unit or a socket."""


class RestartPlan(NamedTuple):
    """What a switch does to each unit of the service."""

    gated: list[str]  # All services that are not kept. A pattern stands for a template.
    restarted: list[str]  # Each comes before the units that it is ordered after.
    essential: list[str]  # The version has started once these have.
    jobs: list[str]  # These are running, and are not to be interrupted for a new version.
    connections: list[str]  # These serve one connection each, and cannot be restarted.
    sockets: list[str]
    kept: list[str]  # The kept servers that are running.
    earlier_exits: dict[str, int]  # How often each unit has had to try at its last start.
    check_seconds: float  # How long the service check took to pass then.


def run_systemctl(*arguments: str, units: Collection[str]) -> None:
    """Send a request for units, if there are any. One may have vanished, so only log a failure."""
    try:
        if units:
            run_program("systemctl", *arguments, "--", *units, capture_stderr=True)
    except ProgramError as error:
        print(error.stderr.strip(), flush=True)


def expand_kept_units(keep_running: Collection[str], units: Units) -> set[str]:
    """Return the kept units, with the servers of a wrapper and the service of a trigger."""
    kept = {name for name in keep_running if "@." in name}  # systemctl refuses a template.
    for name, unit in describe_units(set(keep_running) - kept, ()).items():
        kept |= {name, *unit.related("Triggers")}
        if unit["Accept"] == "yes":
            kept.add(name.replace(".socket", "@.service"))
        if unit["Type"] == "oneshot":
            kept |= unit.related("Wants") & unit.related("ConsistsOf")
    kept |= {name for name in units if get_template_name(name) in kept}
    return kept - {SERVICE_CHECK_UNIT}


def is_running_server(unit: Unit) -> bool:
    """Return whether a unit has a process that is not expected to end."""
    return unit.has_main_process and not unit.is_oneshot and not unit["TriggeredBy"]


def sort_for_stop(names: Collection[str], units: Units) -> list[str]:
    """Return the units in the order of their stops. systemctl sends one request after the other."""
    graph = {name: units[name].related("Before").intersection(names) for name in sorted(names)}
    try:
        return list(graphlib.TopologicalSorter(graph).static_order())
    except graphlib.CycleError:
        return list(graph)


def plan_restart(paths: Paths, keep_running: Collection[str]) -> RestartPlan:
    """Ask systemd which units a switch has to restart, to wait for, or to leave alone."""
    names = set(known_units(paths)) - {DISK_UNIT, STOP_UNIT}
    templates = {name for name in read_shipped_units(paths) if "@." in name}
    templates |= {
        name.replace(".socket", "@.service") for name in names if name.endswith(".socket")
    }
    patterns = {name.replace("@.", "@*.") for name in templates}
    shown = describe_units({*names, *patterns, "run-*.scope"}, ("Before", "Description"))
    units = {name: unit for name, unit in shown.items() if not name.endswith(".scope")}
    kept = expand_kept_units(keep_running, units)
    services = {name for name in units.keys() - kept if name.endswith(".service")}
    running = {name for name in services if not units[name].is_down}
    primary = units.keys() & enabled_units(paths)
    sockets = [name for name in units if name.endswith(".socket") and units[name].is_up]
    connection_templates = {name.replace(".socket", "@.service") for name in sockets}
    connections = {name for name in running if get_template_name(name) in connection_templates}
    job_units = set().union(*find_jobs(units, units, primary).values())
    # A oneshot unit, such as a migration, runs again if a promotion would run it.
    pulled_in = find_pulled_in_units(primary & services, units, within=services - job_units)
    tasks = {name for name in services - pulled_in if units[name].is_oneshot}
    jobs = {name for name in (job_units | tasks) & running if units[name].is_working} - connections
    stopped = set(read_service_record(paths).manually_stopped_units) - running
    restarted = ((running | pulled_in) & services) - job_units - tasks - connections - stopped
    restarted = {name for name in restarted if units[name].is_loaded}
    needed = primary | hard_dependencies(primary, units)
    check = units.get(SERVICE_CHECK_UNIT)
    cron_jobs = [
        name
        for name, unit in shown.items()
        if unit.is_up and unit["Description"].startswith(CRON_SCOPE_DESCRIPTION)
    ]
    return RestartPlan(
        gated=sorted(services | {name for name in patterns if name.replace("*", "") not in kept}),
        restarted=sort_for_stop(restarted, units),
        essential=sorted(
            name for name in restarted if name in needed or units[name]["TriggeredBy"]
        ),
        jobs=[*sorted(jobs), *cron_jobs],
        connections=sorted(connections),
        sockets=sockets,
        kept=sorted(name for name in kept & units.keys() if is_running_server(units[name])),
        earlier_exits={name: int(units[name]["NRestarts"] or 0) for name in restarted},
        check_seconds=check.timestamp(ACTIVE_ENTER) - check.timestamp(INACTIVE_EXIT)
        if check
        else 0,
    )


def list_busy_units(names: Collection[str]) -> list[str]:
    """Return those of the units that have processes. This is much faster than `systemctl show`."""
    if not names:
        return []
    options = (
        "--plain",
        "--no-legend",
        "--full",
        "--state=active,activating,deactivating,reloading",
    )
    output = run_program("systemctl", "list-units", *options, "--", *names, capture_stdout=True)
    rows = map(str.split, output.splitlines())
    return [name for name, _, _, state, *_ in rows if not state.startswith("auto-restart")]


def close_gate(gated: Iterable[str]) -> None:
    """Make systemd queue every start of the units, unless it does so already."""
    if list_busy_units([GATE_UNIT]):
        return
    before = " ".join(name for name in gated if "*" not in name)
    settings = (
        "Type=oneshot",
        "DefaultDependencies=no",
        "SuccessExitStatus=TERM",
        f"Before={before}",
    )
    run_program(
        "systemd-run",
        *("--quiet", "--no-block", "--collect", f"--unit={GATE_UNIT}"),
        "--description=Cluster: hold back starts while the files change",
        *(f"--property={setting}" for setting in settings),
        *("sleep", "infinity"),
    )


def open_gate() -> None:
    """Let the queued starts proceed."""
    if list_busy_units([GATE_UNIT]):
        run_program("systemctl", "stop", GATE_UNIT)


def find_lost_unit(kept: Collection[str]) -> str | None:
    """Return a kept server that no longer runs, or None."""
    return min(set(kept).difference(list_busy_units(kept)), default=None)


class StartJudge:
    """Tells whether the restarted units have started, and whether they still can."""

    def __init__(self, paths: Paths, plan: RestartPlan, silence_seconds: float) -> None:
        self.paths = paths
        self.plan = plan
        # A server may need long until it answers, although systemd has long called it started.
        self.check_limit_seconds = silence_seconds + 2 * max(0, plan.check_seconds)
        self.check_began_at: float | None = None
        self.problem = ""

    def has_started(self) -> bool:
        """Ask systemd once. If the start has failed, `problem` says why."""
        units = describe_units([*self.plan.essential, *self.plan.sockets], ())
        self.problem = ""
        # One exit is tolerated, as by a worker whose server was not ready.
        for name, count in count_crashes(units, units.keys() & self.plan.essential).items():
            if count > 1 + min(self.plan.earlier_exits[name], 2):
                self.problem = f"{name} has exited {count} times while it started"
        waiting = {name for name, unit in units.items() if unit.is_transitioning}
        # A unit that has failed comes first, because it may have kept the others from starting.
        for name in sorted(units.keys() - waiting, key=lambda name: not units[name].is_failed):
            unit = units[name]
            may_be_down = unit.is_oneshot or unit.was_skipped or unit["TriggeredBy"]
            if unit.is_failed or (unit.is_inactive and not may_be_down):
                self.problem = self.problem or f"{name} failed or exited"
        if waiting == {SERVICE_CHECK_UNIT} and not self.problem:
            self.check_began_at = self.check_began_at or time.monotonic()
            if time.monotonic() - self.check_began_at > self.check_limit_seconds:
                self.problem = (
                    f"{read_check_failure(self.paths, units) or 'the check did not pass'} for"
                    f" {self.check_limit_seconds:.0f} s after the restart; if the service needs"
                    " longer to start, raise `silence_seconds`, or give its unit Type=notify"
                )
        return not waiting and not self.problem
