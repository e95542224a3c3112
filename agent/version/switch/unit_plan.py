"""Decides which units a deploy in place restarts, waits for, or leaves alone."""

import graphlib
from collections.abc import Collection
from typing import NamedTuple

from agent.service.dependencies import hard_dependencies
from agent.service.dependency_table import STARTS_PROPERTIES
from agent.service.jobs import find_jobs, find_on_demand_units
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
    EMPTY_UNIT,
    INACTIVE_EXIT,
    SERVICE_CHECK_UNIT,
    STOP_UNIT,
    Unit,
    Units,
    get_template_name,
)
from agent.util.paths import Paths

CRON_SCOPE_DESCRIPTION = "Cron job "
PLAN_PROPERTIES = ("Before", "Description", "Restart", "RefuseManualStart", "RefuseManualStop")


class RestartPlan(NamedTuple):
    """What a switch does to each unit of the service."""

    gated: list[str]  # All services that are not kept.
    restarted: list[str]  # Each comes before the units that it is ordered after.
    essential: list[str]  # The version has started once these have.
    jobs: list[str]  # These are running, and are not to be interrupted for a new version.
    # These serve one connection, or run one command that a restart would repeat.
    stopped: list[str]
    sockets: list[str]
    kept: list[str]  # The kept servers that are running.
    earlier_exits: dict[str, int]  # How often each unit has had to try at its last start.
    check_seconds: float  # How long the service check took to pass then.
    refusing: list[str]  # systemd would not restart these.

    @property
    def ending(self) -> list[str]:
        """The units whose processes must be gone before the files change."""
        return [*self.restarted, *self.jobs, *self.stopped]


def get_connection_template(socket: str) -> str:
    """Return the template of the services that a socket with `Accept=yes` starts."""
    return socket.replace(".socket", "@.service")


def expand_kept_units(keep_running: Collection[str], listed: Units, units: Units) -> set[str]:
    """Return the kept units, with the servers of a wrapper and the job of a timer or path unit.

    `listed` describes those in `keep_running`. A socket stays up anyway, so it keeps no server.
    """
    kept = {*keep_running, *listed}
    for name, unit in listed.items():
        if unit["Accept"] == "yes":
            kept.add(get_connection_template(name))
        elif not name.endswith(".socket"):
            kept |= unit.related("Triggers")
        if unit["Type"] == "oneshot":
            kept |= unit.related("Wants") & unit.related("ConsistsOf")
    kept |= {name for name in units if get_template_name(name) in kept}
    return kept - {SERVICE_CHECK_UNIT}


def is_running_server(unit: Unit) -> bool:
    """Return whether a unit has a process that is not expected to end."""
    return unit.has_main_process and not unit.is_oneshot and not unit["TriggeredBy"]


def add_started_units(roots: Collection[str], units: Units, within: set[str]) -> set[str]:
    """Return the roots, and the units that `systemctl start` would start together with them."""
    found = set(roots)
    pending = list(found)
    while pending:
        more = (units[pending.pop()].related(*STARTS_PROPERTIES) & within) - found
        found |= more
        pending += more
    return found


def sort_for_stop(names: Collection[str], units: Units) -> list[str]:
    """Return the units in the order of their stops. systemctl sends one request after the other."""
    graph = {name: units[name].related("Before").intersection(names) for name in sorted(names)}
    try:
        return list(graphlib.TopologicalSorter(graph).static_order())
    except graphlib.CycleError:
        return list(graph)


def build_restart_plan(
    units: Units, primary: set[str], kept: set[str], held: Collection[str]
) -> RestartPlan:
    """Sort the units of the service. An operator has stopped those in `held`."""
    services = {name for name in units.keys() - kept if name.endswith(".service")}
    services = {name for name in services if units[name].is_loaded}
    running = {name for name in services if not units[name].is_down}
    working = {name for name in running if units[name].is_working}
    sockets = [name for name in units if name.endswith(".socket") and units[name].is_up]
    templates = {get_connection_template(n) for n in sockets if units[n]["Accept"] == "yes"}
    connections = {name for name in running if get_template_name(name) in templates}
    job_units = set().union(*find_jobs(units, units, primary).values())
    on_demand = find_on_demand_units(units, units, primary)
    commands = {name for name in on_demand & services if units[name]["Restart"] in ("no", "")}
    candidates = services - job_units - connections - (set(held) - running)
    servers = {name for name in (running & candidates) - commands if not units[name].is_oneshot}
    # A oneshot unit, such as a migration, runs again if the start of the others would run it.
    restarted = add_started_units(servers | (primary & candidates), units, candidates)
    others = working - restarted - connections
    jobs = {name for name in others if name in job_units or units[name]["Type"] == "oneshot"}
    needed = primary | {name for name in restarted if units[name]["TriggeredBy"]}
    needed |= hard_dependencies(needed, units)
    check = units.get(SERVICE_CHECK_UNIT, EMPTY_UNIT)
    refusals = ("RefuseManualStart", "RefuseManualStop")
    return RestartPlan(
        gated=sorted(services),
        restarted=sort_for_stop(restarted, units),
        essential=sorted(restarted & needed),
        jobs=sorted(jobs),
        stopped=sorted(connections | (others - jobs)),
        sockets=sockets,
        kept=sorted(name for name in kept & units.keys() if is_running_server(units[name])),
        earlier_exits={name: int(units[name]["NRestarts"] or 0) for name in restarted},
        check_seconds=check.timestamp(ACTIVE_ENTER) - check.timestamp(INACTIVE_EXIT),
        refusing=sorted(n for n in restarted if any(units[n][key] == "yes" for key in refusals)),
    )


def plan_restart(paths: Paths, keep_running: Collection[str]) -> RestartPlan:
    """Ask systemd about the units and the cron jobs, and return what a switch does to them."""
    names = set(known_units(paths)) - {DISK_UNIT, STOP_UNIT}
    templates = {name for name in read_shipped_units(paths) if "@." in name}
    templates |= {get_connection_template(name) for name in names if name.endswith(".socket")}
    patterns = {name.replace("@.", "@*.") for name in templates}
    shown = describe_units({*names, *patterns, "run-*.scope"}, PLAN_PROPERTIES)
    units = {name: unit for name, unit in shown.items() if not name.endswith(".scope")}
    # systemctl refuses the name of a template.
    listed = describe_units([name for name in keep_running if "@." not in name], ())
    plan = build_restart_plan(
        units,
        primary=units.keys() & enabled_units(paths),
        kept=expand_kept_units(keep_running, listed, units),
        held=read_service_record(paths).manually_stopped_units,
    )
    cron_jobs = [
        name
        for name, unit in shown.items()
        if unit.is_up and unit["Description"].startswith(CRON_SCOPE_DESCRIPTION)
    ]
    return plan._replace(jobs=[*plan.jobs, *cron_jobs])
