"""Run `start`: resume the service on the node that has the data, and then undo the rest of `stop`.

The other nodes stay drained and held until the service runs, so a failed start moves nothing.
"""

import time
from collections.abc import Iterator
from typing import NamedTuple

from agent.config.release import Release
from agent.util.clocks import format_utc
from deploy import CommandError
from deploy.node_programs import hold_program
from deploy.operations.apply_release import ChangeRequest, publish_change, wait_until_applied
from deploy.operations.eligibility import is_expected_node_active
from deploy.operations.node_access import NodeAccessError, call_nodes
from deploy.operations.node_reports import NodeReport, NodeSurvey
from deploy.operations.stop_service import wait_for_hold
from deploy.release.publish import Publication
from deploy.release.service_stop import ServiceStop, end_stop, get_service_stop
from deploy.status.cluster_view import ClusterView, Verdict, fetch_cluster_view
from deploy.status.hints import collect_reason_codes, format_age, format_hint, format_name_list
from deploy.status.node_view import NodeView

RESUME_TIMEOUT_SECONDS = 110  # `NodeAccess.call` gives up after two minutes.
ELECTION_SLACK_SECONDS = 60
STABLE_SECONDS = 3
"""The service must run for this long, because systemd calls most daemons active at once."""
FAILED_SECONDS = 10
"""A start has failed once a unit has stayed failed for this long. The agent retries it sooner."""


class StartResult(NamedTuple):
    """The outcome of `start`."""

    view: ClusterView
    failure: str = ""  # Why the service does not run.
    publication: Publication | None = None


def is_stop_in_effect(survey: NodeSurvey) -> bool:
    """Return whether the release or any node has a trace of `stop`."""
    has_hold = any(report.hold.is_held for report in survey.reports.values())
    return bool(get_service_stop(survey.release) or has_hold)


def start_service(survey: NodeSurvey) -> StartResult:
    """Undo a stop, and wait until clients are served. Raises `CommandError`."""
    stop = get_service_stop(survey.release) or ServiceStop()
    undrained = [name for name in survey.release.nodes if name not in survey.release.drained]
    validate_nodes_can_start(survey, stop, undrained)
    for error in survey.errors.values():
        survey.session.echo(error)

    # The active node comes last, because any undrained node may win the election that follows.
    reached = [name for name in undrained if name in survey.reports]
    for name in sorted(reached, key=lambda name: survey.reports[name].hold.has_role):
        release_undrained_node(survey, name, stop)
    if failure := wait_until_serving(survey, reached):
        return StartResult(fetch_cluster_view(survey.cluster), failure)

    drained = [name for name in survey.reports if name not in undrained]
    held = [name for name in drained if is_node_held(survey.reports[name], stop)]
    release_node = hold_program.release_passive_node
    released = call_nodes(survey.session.echo, survey.access, held, release_node, stop.was_outage)
    free_nodes = survey.reports.keys() - held | released.keys()
    publication = publish_change(survey.session, lambda release: end_stop(release, free_nodes))
    survey.release = publication.after.release

    def is_fulfilled(view: ClusterView, release: Release) -> bool:
        # A stopped timer holds back a failback.
        has_settled = bool(stop.kept_units) or is_expected_node_active(view, release)
        return has_settled and view.verdict == Verdict.SERVED

    request = ChangeRequest(
        is_fulfilled=is_fulfilled,
        unfulfilled_message="The most preferred available node does not serve clients yet.",
        moves_role=True,
    )
    view = wait_until_applied(survey.session, survey.release, request)
    return StartResult(view, publication=publication)


def validate_nodes_can_start(survey: NodeSurvey, stop: ServiceStop, undrained: list[str]) -> None:
    """Raise `CommandError` unless this computer reaches the node on which the service is to run."""
    survey.validate_role_holder_is_reached()
    if not survey.reports:
        heading = "Nothing was changed, because no node can be reached."
        raise CommandError("\n".join([heading, *survey.errors.values()]))
    if survey.reports.keys().isdisjoint(undrained):
        name = stop.node if stop.node in undrained else undrained[0]
        raise CommandError(
            f"Nothing was changed, because {name} had the data, and is down. Run `active-passive"
            " stop` to give another node the data. Check there that your work is complete, and then"
            f" run `active-passive start` again.\n{survey.errors[name]}"
        )


def is_node_held(report: NodeReport, stop: ServiceStop) -> bool:
    """Return whether `stop` holds a node. Units that were only stopped by hand do not count."""
    view, hold = report
    # An interrupted `start` may have removed all of a hold except the agent's record.
    has_record = bool(view.stopped_units and hold.recorded_units)
    return hold.is_held or (has_record and view.node in stop.held)


def release_undrained_node(survey: NodeSurvey, name: str, stop: ServiceStop) -> None:
    """Lift the hold of a node that may become active. Raises `NodeAccessError`."""
    if not is_node_held(survey.reports[name], stop):
        return
    hold = survey.reports[name].hold
    is_only_candidate = len(survey.release.drained) == len(survey.release.nodes) - 1
    if hold.has_role and hold.is_held:
        finish_work_on_data(survey, name)
    if hold.has_role or is_only_candidate:
        survey.session.echo(f"Starting the service on {name}.")
        arguments = (stop.kept_units, survey.switchover_until, RESUME_TIMEOUT_SECONDS)
        survey.access.call(name, hold_program.resume_service, *arguments)
    else:
        survey.access.call(name, hold_program.release_passive_node, stop.was_outage)


def finish_work_on_data(survey: NodeSurvey, name: str) -> None:
    """Stop a database that the operator has started, which a demotion would give less time.

    Raise `CommandError` if a restore seems to be still running.
    """
    hold, _ = wait_for_hold(survey, name, started_at=time.monotonic())
    if obstacle := hold.obstacle if hold.running_units else hold.writer:
        raise CommandError(
            f"The service was not started, because on {name}, {obstacle}. When that process has"
            " ended, run `active-passive start` again."
        )


def fetch_node_views(survey: NodeSurvey, names: list[str]) -> list[NodeView]:
    """Return the status of the named nodes, over SSH if their status pages are out of reach."""
    view = fetch_cluster_view(survey.cluster)
    if view.is_reachable:
        return [node for node in view.nodes if node.node in names]
    return [survey.fetch_report(name).view for name in names]


def wait_until_serving(survey: NodeSurvey, names: list[str]) -> str:
    """Wait until one of the named nodes serves. Return why none does, or "" if one does."""
    timeout = max(view.start_seconds or 0 for view in survey.views) + ELECTION_SLACK_SECONDS
    timeout += 3 * survey.release.settings.look_seconds
    started_at = time.monotonic()
    deadline = started_at + timeout
    last_sound_at = started_at
    is_announced = False
    while True:
        try:
            views = fetch_node_views(survey, names)
        except NodeAccessError as error:
            return str(error)
        node = min(views, key=lambda view: not view.is_elected)
        if node.role == "active" and (node.serving_seconds or 0) >= STABLE_SECONDS:
            return ""
        now = time.monotonic()
        if not node.failed_units and not node.crashes:
            last_sound_at = now
        has_stepped_down = has_failed_since(node, now - started_at)
        if has_stepped_down or now - last_sound_at > FAILED_SECONDS or now > deadline:
            return describe_failed_start(node)
        if not is_announced and now - started_at > 30:
            survey.session.echo(
                f"{now - started_at:6.1f} s  Waiting up to {timeout:.0f} s. {node.reason}."
            )
            is_announced = True
        time.sleep(1)


def has_failed_since(node: NodeView, seconds_ago: float) -> bool:
    """Return whether a node has given up the active role for its service within the given time.

    A node that has only lost its lease tries again at once, and may well succeed.
    """
    is_late = "late_start" in collect_reason_codes(node.get_reason_fields("reason"))
    if node.failure_age_seconds is None or not (node.failed_units or is_late):
        return False
    # The age is rounded to whole seconds, and so is the age of the status.
    return node.failure_age_seconds + (node.age_seconds or 0) < seconds_ago + 2


def describe_failed_start(node: NodeView) -> str:
    """Return what a node says about the service that does not run there."""
    cause = node.unfit_reason or node.cause or node.reason
    return f"The service does not run on {node.node}: {cause.rstrip('.')}."


def describe_remains(survey: NodeSurvey, view: ClusterView) -> Iterator[str]:
    """Yield a line for each thing that is not as in a healthy cluster after `start`."""
    for node in view.nodes:
        if node.role != "passive" or node.node in survey.release.drained:
            continue
        if node.backoff_seconds and node.clock_seconds:
            ends_at = format_utc(node.clock_seconds + node.backoff_seconds)
            yield (
                f"The backoff of {node.node} ends in {format_age(node.backoff_seconds)}, at"
                f" {ends_at}. Until then, the node takes over only as a last resort."
            )
        elif node.is_declining_role:
            hint = format_hint(node.get_reason_fields("reason"), node.node)
            yield f"{node.reason.rstrip('.')}{hint}."
    for node in view.nodes:
        if node.role == "active" and node.stopped_triggers:
            units = format_name_list(node.stopped_triggers)
            yield f"What was stopped before `stop` is still stopped: {units}."
    if rest := get_service_stop(survey.release):
        names = format_name_list(rest.held)
        yield (
            f"warning: the service still cannot start on {names}, which could not be reached. Run"
            " `active-passive start` again when that has changed."
        )
