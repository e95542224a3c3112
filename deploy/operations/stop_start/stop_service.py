"""Run `stop`: leave one node with the shared data, and the service stopped on all nodes.

All other nodes are drained, and every node gets a hold (see `hold_program`). Either measure alone
keeps another node from starting the service. The election guarantees that the service runs nowhere
else while the chosen node is active, so only that node has to confirm the stop.
"""

import time
from collections.abc import Callable, Collection, Iterator
from functools import partial
from typing import NamedTuple

from agent.config.service_stop import ServiceStop
from agent.service.systemd import DISK_UNIT, omit_service_check
from deploy import CommandError
from deploy.node_programs import hold_program
from deploy.operations.nodes.access import NodeAccessError
from deploy.operations.stop_start.hold_reports import NodeReport, NodeSurvey
from deploy.release.service_stop import (
    begin_stop,
    list_nodes_that_may_serve,
)
from deploy.status.explaining.hints import format_name_list
from deploy.status.explaining.outage_cause import has_service_failed
from deploy.status.explaining.start_advice import VersionChoice
from deploy.status.reading.node_view import NodeView

STOP_TIMEOUT_SECONDS = 300
CRASH_LOOP_SECONDS = 300
"""A service that has failed on all other nodes counts as recovered after serving for this long."""
ATTEMPT_SECONDS = 15
"""How long one login works on a hold. This grows for a cluster with long election cycles."""
MAX_ATTEMPT_SECONDS = 80  # `NodeAccess.call` gives up after two minutes.


class StopResult(NamedTuple):
    """The outcome of `stop`."""

    node: str
    obstacle: str = ""  # Why the data must not be touched. This is empty if the stop is confirmed.
    directories: tuple[str, ...] = ()
    killed_units: tuple[str, ...] = ()
    mount_units: tuple[str, ...] = ()  # These were stopped with the service.
    version_choice: VersionChoice | None = None


def validate_service_exists(survey: NodeSurvey) -> None:
    """Raise `CommandError` if the nodes that could be reached have no service."""
    if survey.views and all(set(view.units) <= {DISK_UNIT} for view in survey.views):
        raise CommandError("There is nothing to stop, because no node has a unit of a service.")


def plan_stop(survey: NodeSurvey) -> ServiceStop:
    """Return which node is to get the data, and what `start` must know. Raises `CommandError`."""
    survey.validate_role_holder_is_reached()
    names = [name for name in list_nodes_that_may_serve(survey.release) if name in survey.reports]
    if not names:
        heading = "Nothing was changed, because no node that may have the data can be reached."
        raise CommandError("\n".join([heading, *survey.errors.values()]))

    stop = survey.stop
    if not stop.node:
        stop = describe_state_before_stop(survey)
    elif any(map(has_service_failed, survey.views)):  # A `start` has failed meanwhile.
        stop = stop._replace(was_outage=True)
    node = min(names, key=lambda name: compute_node_cost(survey.reports[name], stop))
    return stop._replace(node=node, held=tuple(survey.reports))


def describe_state_before_stop(survey: NodeSurvey) -> ServiceStop:
    """Return the record of a new stop, with what `start` is to leave as it is now."""
    standbys = [view for view in survey.views if view.role != "active" and not view.drained]
    # A service that keeps crashing may run at this moment.
    fails_everywhere = bool(standbys) and all(map(has_service_failed, standbys))
    for view, hold in survey.reports.values():
        if view.role == "active" and not hold.is_held:
            # `stopped_units` are those without which clients may not be served.
            kept_units = sorted(set(hold.recorded_units).difference(view.stopped_units))
            may_crash_again = fails_everywhere and (view.serving_seconds or 0) < CRASH_LOOP_SECONDS
            was_outage = view.reports_outage or may_crash_again
            return ServiceStop(kept_units=tuple(kept_units), was_outage=was_outage)
    return ServiceStop(was_outage=True)


def compute_node_cost(report: NodeReport, stop: ServiceStop) -> tuple[bool, ...]:
    """Return the arguments against giving a node the data, the weightiest first."""
    view = report.view
    unfit_code = view.get_reason_fields("unfit").get("code")
    cannot_mount = DISK_UNIT in view.failed_units
    return (
        not view.has_fresh_status,
        cannot_mount or unfit_code not in (None, "service_failed", "health_check_failed"),
        # `start` must not run a version that is on trial, because it may have damaged the data.
        not view.application or view.has_outdated_version,
        view.node != stop.node,
        not report.hold.has_role,
    )


def describe_interrupted_work(survey: NodeSurvey) -> Iterator[str]:
    """Yield a warning for each kind of work that the stop would interrupt."""
    if jobs := [job for view in survey.views if view.has_fresh_status for job in view.running_jobs]:
        yield f"warning: the stop interrupts the running job {format_name_list(jobs)}."
    yield from survey.describe_running_restore()


def describe_risks(survey: NodeSurvey, stop: ServiceStop) -> Iterator[str]:
    """Yield a warning for the work that the stop interrupts, and for the work that goes on."""
    yield from describe_interrupted_work(survey)
    if cron_files := survey.reports[stop.node].hold.cron_files:
        yield (
            f"warning: cron keeps running the jobs in {format_name_list(cron_files)}. If they use"
            f" the data, stop cron on {stop.node} until you have finished."
        )


def describe_plan(survey: NodeSurvey, stop: ServiceStop) -> Iterator[str]:
    """Yield the lines that tell the operator what `stop` is about to do."""
    yield from describe_risks(survey, stop)
    yield from survey.errors.values()
    earlier_node = survey.stop.node
    if earlier_node not in ("", stop.node):
        move = f"The data moves from {earlier_node} to {stop.node}."
        if earlier_node in survey.reports and survey.reports[earlier_node].hold.has_role:
            yield move
        else:
            yield (
                f"{move} Repeat any step that was running on {earlier_node}, because its last"
                " writes may be missing."
            )
    else:
        yield f"The service will be stopped, and {stop.node} will have its data."
    for view, hold in survey.reports.values():
        if view.role == "active" and view.stopped_units and not hold.is_held:
            units = format_name_list(omit_service_check(view.stopped_units))
            yield f"`start` will also start what is stopped already: {units}."


def stop_service(survey: NodeSurvey, stop: ServiceStop) -> StopResult:
    """Drain the other nodes, hold the service on all nodes, and wait for the confirmation."""
    started_at = time.monotonic()
    if not survey.reports[stop.node].hold.has_role:
        # The drain makes this node active, and it must not start the service then.
        _, obstacle = wait_for_hold(survey, stop.node, started_at)
        if obstacle:
            return StopResult(stop.node, obstacle)
    earlier_stop = stop
    stop = record_filled_directories(earlier_stop, survey.reports[stop.node])
    survey.publish(lambda release: begin_stop(release, stop))
    others = [name for name in survey.reports if name != stop.node]
    # These nodes cannot start the service, even if they fail to download the release.
    safe_nodes = {name for name in others if try_hold_node(survey, name)}
    safe_nodes.update(name for name in others if survey.reports[name].view.drained)

    explain = partial(explain_obstacle, generation=survey.release.generation, safe_nodes=safe_nodes)
    try:
        report, obstacle = wait_for_hold(survey, stop.node, started_at, explain, needs_data=True)
    except NodeAccessError as error:
        return StopResult(stop.node, str(error))
    # The node may have mounted the data only now, or the service has removed its only file.
    final_stop = record_filled_directories(earlier_stop, report)
    if not obstacle and final_stop != stop:
        survey.publish(lambda release: begin_stop(release, final_stop))
    return StopResult(
        node=stop.node,
        obstacle=obstacle,
        directories=report.hold.directories,
        killed_units=report.hold.killed_units,
        mount_units=report.hold.mount_units,
        version_choice=survey.compare_versions(report),
    )


def record_filled_directories(stop: ServiceStop, report: NodeReport) -> ServiceStop:
    """Return the record with a node's directories that have files. A repeated stop forgets none."""
    filled = {path for path, has_files in report.hold.has_files.items() if has_files}
    return stop._replace(filled_directories=tuple(sorted(filled.union(stop.filled_directories))))


def hold_node(survey: NodeSurvey, name: str, *, needs_data: bool) -> NodeReport:
    """Make one attempt to hold the service on a node. Raises `NodeAccessError`."""
    cycles_seconds = (hold_program.SETTLED_CYCLES + 1) * survey.release.settings.look_seconds
    seconds = min(ATTEMPT_SECONDS + cycles_seconds, MAX_ATTEMPT_SECONDS)
    arguments = (survey.switchover_until, needs_data, seconds)
    return survey.fetch_report(name, hold_program.hold_service, *arguments)


def try_hold_node(survey: NodeSurvey, name: str) -> bool:
    """Hold the service on a node that does not get the data, and return whether that worked."""
    try:
        return not hold_node(survey, name, needs_data=False).hold.obstacle
    except NodeAccessError as error:
        survey.session.echo(str(error))
        return False


def explain_hold_obstacle(report: NodeReport) -> str:
    """Return why a node's hold is not confirmed, or "" if it is."""
    return f"On {report.view.node}, {report.hold.obstacle}." if report.hold.obstacle else ""


def wait_for_hold(
    survey: NodeSurvey,
    name: str,
    started_at: float,
    explain: Callable[[NodeReport], str] = explain_hold_obstacle,
    *,
    needs_data: bool = False,
) -> tuple[NodeReport, str]:
    """Hold the service on a node until `explain` finds no obstacle, or the command's time is up.

    Return the last report, with the killed units of all attempts, and the obstacle that remains.
    Raises `NodeAccessError`.
    """
    killed_units: set[str] = set()
    announced = ""
    while True:
        report = hold_node(survey, name, needs_data=needs_data)
        killed_units.update(report.hold.killed_units)
        obstacle = explain(report)
        elapsed = time.monotonic() - started_at
        if not obstacle or elapsed > STOP_TIMEOUT_SECONDS:
            hold = report.hold._replace(killed_units=tuple(sorted(killed_units)))
            return report._replace(hold=hold), obstacle
        if obstacle != announced:
            survey.session.echo(
                f"{elapsed:6.1f} s  Waiting up to {STOP_TIMEOUT_SECONDS} s. {obstacle}"
            )
            announced = obstacle
        time.sleep(1)


def explain_obstacle(report: NodeReport, generation: int, safe_nodes: Collection[str]) -> str:
    """Return why the chosen node's report does not confirm the stop, or "" if it does."""
    view = report.view
    if view.role != "active" and view.has_fresh_status:
        return f"{view.node} is not active yet: {view.reason.rstrip('.')}."
    if report.hold.obstacle:
        return explain_hold_obstacle(report)
    if view.role != "active":
        return f"On {view.node}, {view.reason}."
    if lagging_nodes := sorted(list_nodes_without_release(view, generation).difference(safe_nodes)):
        return (
            f"Release {generation}, which drains the other nodes, is not in effect on"
            f" {format_name_list(lagging_nodes)} yet. If that lasts, `active-passive status` shows"
            " why."
        )
    if view.drained:
        return f"Somebody has drained {view.node} meanwhile."
    return ""


def list_nodes_without_release(view: NodeView, generation: int) -> set[str]:
    """Return the nodes that lack a release, among a node and the peers that it reaches."""
    if view.release is None or view.generation < generation:
        return {view.node}
    return set(view.release.awaited_nodes)
