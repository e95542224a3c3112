"""Lift the hold of the node that is to run the service, and wait until it does, for `start`."""

import time
from collections.abc import Iterable
from dataclasses import replace
from typing import NamedTuple

from agent.config.service_stop import ServiceStop
from agent.config.timing import CANARY_START_TIMEOUT_SECONDS
from deploy import CommandError
from deploy.node_programs import hold_program
from deploy.operations.nodes.access import NodeAccessError
from deploy.operations.stop_start.hold_reports import NodeReport, NodeSurvey
from deploy.operations.stop_start.start_monitor import describe_loss
from deploy.operations.stop_start.stop_service import wait_for_hold
from deploy.status.judging.cluster_view import fetch_cluster_view
from deploy.status.judging.failing_nodes import CLOCK_MARGIN_SECONDS, FailingNode
from deploy.status.judging.version_state import has_version_failed
from deploy.status.reading.fetch import sanitize_text
from deploy.status.reading.node_view import NodeView
from deploy.status.reading.reason_codes import collect_reason_codes

RESUME_TIMEOUT_SECONDS = 110  # `NodeAccess.call` gives up after two minutes.
ELECTION_SLACK_SECONDS = 60
STABLE_SECONDS = 3
"""The service must run for this long, because systemd calls most daemons active at once."""
FAILED_SECONDS = 10
"""A start has failed once a unit has stayed failed for this long. The agent retries it sooner."""


class StartFailure(NamedTuple):
    """Why the service does not run, and whose journal has the details."""

    message: str
    node: FailingNode | None  # None if a node is lost, which is not the service's fault.


def is_node_held(report: NodeReport, stop: ServiceStop) -> bool:
    """Return whether `stop` holds a node. Units that were only stopped by hand do not count."""
    view, hold = report
    # An interrupted `start` may have removed all of a hold except the agent's record.
    has_record = bool(view.stopped_units and hold.recorded_units)
    return hold.is_held or (has_record and view.node in stop.held)


def release_undrained_node(survey: NodeSurvey, name: str) -> None:
    """Lift the hold of a node that may become active. Raises `CommandError`."""
    stop = survey.stop
    if not is_node_held(survey.reports[name], stop):
        return
    hold = survey.reports[name].hold
    if not hold.has_role and len(survey.undrained_nodes) > 1:
        survey.access.call(name, hold_program.release_passive_node, stop.was_outage)
        return
    if hold.is_held:
        finish_work_on_data(survey, name)
    survey.session.echo(f"Starting the service on {name}.")
    arguments = (stop.kept_units, survey.switchover_until, RESUME_TIMEOUT_SECONDS)
    survey.access.call(name, hold_program.resume_service, *arguments)


def validate_data_is_unused(survey: NodeSurvey, name: str) -> None:
    """Raise `CommandError` if a process outside the service would keep a node from unmounting."""
    if user := survey.access.call(name, hold_program.find_data_user):
        raise CommandError(describe_busy_data(name, sanitize_text(str(user))))


def finish_work_on_data(survey: NodeSurvey, name: str) -> None:
    """Stop a database that the operator has started, which a demotion would give less time.

    Raise `CommandError` if the operator seems to be still at work on the data.
    """
    validate_data_is_unused(survey, name)
    if not survey.reports[name].hold.has_role:
        return
    report, _ = wait_for_hold(survey, name, started_at=time.monotonic())
    hold = report.hold
    if obstacle := hold.obstacle if hold.running_units else hold.writer:
        raise CommandError(describe_busy_data(name, obstacle))


def describe_busy_data(name: str, obstacle: str) -> str:
    """Return the error message for a process that is in the way of a start."""
    return (
        f"The service was not started, because on {name}, {obstacle}. When that process has ended,"
        " run `active-passive start` again."
    )


def poll_nodes(
    survey: NodeSurvey, names: list[str], *, needs_login: bool = False
) -> dict[str, NodeView]:
    """Return the status of the named nodes, and print any news of lost or failed nodes.

    If no status page is in reach, as behind a jump host, only the named nodes are asked, over SSH.
    A failed login then raises `NodeAccessError` with `needs_login`, and otherwise counts as a loss.
    """
    view = fetch_cluster_view(survey.cluster)
    nodes = list(view.nodes)
    if not view.is_reachable:
        named = [node for node in nodes if node.node in names]
        nodes = [fetch_view_over_ssh(survey, node, needs_login=needs_login) for node in named]
    survey.watch.observe(nodes, data_node=survey.stop.node)
    return {node.node: node for node in nodes if node.node in names}


def fetch_view_over_ssh(survey: NodeSurvey, node: NodeView, *, needs_login: bool) -> NodeView:
    """Return the status of a node whose status page is out of reach, or why that is unknown."""
    try:
        return survey.fetch_report(node.node).view
    except NodeAccessError as error:
        if needs_login:
            raise
        return replace(node, reason=str(error))


def explain_lost_node(survey: NodeSurvey, nodes: Iterable[NodeView]) -> StartFailure | None:
    """Return a failure that names the first of the nodes that is lost, or None if none is."""
    for node in nodes:
        if node.node in survey.watch.lost_nodes and not node.has_fresh_status:
            return StartFailure(f"{node.node} {describe_loss(node)}.", None)
    return None


def wait_until_serving(survey: NodeSurvey, names: list[str]) -> StartFailure | None:
    """Wait until one of the named nodes serves. Return why none does, or None if one does."""
    timeout = max(view.start_seconds or 0 for view in survey.views) + ELECTION_SLACK_SECONDS
    # The service may have to migrate the data first.
    timeout += 3 * survey.release.settings.look_seconds + CANARY_START_TIMEOUT_SECONDS
    started_at = time.monotonic()
    deadline = started_at + timeout
    last_sound_at = started_at
    is_announced = False
    while True:
        try:
            views = poll_nodes(survey, names, needs_login=True).values()
        except NodeAccessError as error:
            return StartFailure(str(error), None)
        node = min(views, key=lambda view: not view.is_elected)
        if node.role == "active" and (node.serving_seconds or 0) >= STABLE_SECONDS:
            return None
        now = time.monotonic()
        if not node.failed_units and not node.crashes:
            last_sound_at = now
        has_given_up = has_failed_since(node, now - started_at) or has_trial_failed(survey, node)
        if has_given_up or now - last_sound_at > FAILED_SECONDS or now > deadline:
            return explain_lost_node(survey, [node]) or explain_failed_start(survey, node)
        if not is_announced and node.has_fresh_status and now - started_at > 30:
            survey.session.echo(
                f"{now - started_at:6.1f} s  Waiting up to {timeout:.0f} s. {node.reason}."
            )
            is_announced = True
        time.sleep(1)


def has_trial_failed(survey: NodeSurvey, node: NodeView) -> bool:
    """Return whether a node reports the failure of the trial that this `start` has requested."""
    is_current = bool(survey.stop.canary) and node.generation >= survey.release.generation
    return is_current and has_version_failed(node, survey.release.application)


def has_failed_since(node: NodeView, seconds_ago: float) -> bool:
    """Return whether a node has given up the active role for its service within the given time.

    A node that has only lost its lease tries again at once, and may well succeed.
    """
    is_late = "late_start" in collect_reason_codes(node.get_reason_fields("reason"))
    if node.failure_age_seconds is None or not (node.failed_units or is_late):
        return False
    # The age is rounded to whole seconds, and so is the age of the status.
    return node.failure_age_seconds + (node.age_seconds or 0) < seconds_ago + 2


def explain_failed_start(survey: NodeSurvey, node: NodeView) -> StartFailure:
    """Return what a node says about the service that does not run there."""
    cause = node.unfit_reason or node.cause or node.reason
    message = f"The service does not run on {node.node}: {cause.rstrip('.')}."
    return StartFailure(message, locate_errors(survey, node.node))


def locate_errors(survey: NodeSurvey, name: str) -> FailingNode:
    """Return the part of a node's journal that is about this start."""
    view, hold = survey.reports[name]
    if view.clock_seconds is None:
        return FailingNode(name)
    # Without a hold, the service has been failing since an earlier `start`.
    earlier_seconds = 0 if hold.is_held else view.failing_seconds or 0
    return FailingNode(name, view.clock_seconds - earlier_seconds - CLOCK_MARGIN_SECONDS)
