"""Start the service with the version that was published during a stop, and with no other one.

An active node installs nothing. So unless the node with the data has that version, a drained node
installs it, and then gets the data. The other nodes stay drained until its trial has passed.
"""

import time
from collections.abc import Iterator

from agent.config.service_stop import ServiceStop
from agent.protocol.rollout import VERSION_TRIAL_SECONDS
from agent.util.node_warning import PUBLISH_COMMAND
from deploy import CommandError
from deploy.node_programs import hold_program
from deploy.operations.change.rollout_progress import ROLLOUT_TIMEOUT_SECONDS
from deploy.operations.stop_start.hold_reports import NodeSurvey
from deploy.operations.stop_start.resume_node import (
    StartFailure,
    explain_failed_start,
    explain_lost_node,
    finish_work_on_data,
    locate_errors,
    poll_nodes,
    release_undrained_node,
    validate_data_is_unused,
    wait_until_serving,
)
from deploy.operations.stop_start.stop_service import plan_stop, stop_service
from deploy.release.service_stop import (
    list_nodes_that_may_serve,
    move_data_to_canary,
    request_trial,
)
from deploy.status.explaining.start_advice import NO_SHARED_DISK, find_canary_obstacle
from deploy.status.judging.failing_nodes import SETUP_UNIT
from deploy.status.judging.version_state import VersionState, has_version_failed, judge_version
from deploy.status.reading.node_view import NodeView

ABSENCE_SECONDS = 120  # An installation may reboot its node.
TRIAL_TIMEOUT_SECONDS = 900


def start_published_version(survey: NodeSurvey, version: str) -> StartFailure | None:
    """Run a version until its trial has passed, or return why it has not. Raises `CommandError`."""
    name = survey.stop.node
    if survey.undrained_nodes != [name] or not survey.reports[name].has_version(version):
        stop = plan_renewed_stop(survey)
        name = choose_node_for_version(survey, stop, version)
        renew_stop(survey, stop)
    if name == survey.stop.node:
        resume_with_version(survey, name, version)
    elif failure := install_version(survey, name, version):
        return failure
    else:
        hand_data_over(survey, name, version)
    return wait_until_serving(survey, [name]) or wait_for_trial(survey, name, version)


def describe_interruption_of_clients(survey: NodeSurvey) -> Iterator[str]:
    """Yield a warning if `start` has to stop a service that has come up by itself."""
    version = survey.stop.version
    for report in survey.reports.values():
        is_serving = report.view.serving_seconds and not report.hold.is_held
        if version and is_serving and not report.has_version(version):
            yield (
                f"warning: version {version} was published during the stop, so this stops the"
                f" service on {report.view.node} until another node has installed that version."
            )


def plan_renewed_stop(survey: NodeSurvey) -> ServiceStop:
    """Return what `stop` would do now, except that data on a node's own disk stays there."""
    stop = plan_stop(survey)
    holder = survey.reports.get(survey.stop.node)
    if holder and not holder.hold.directories:
        return stop._replace(node=survey.stop.node)
    return stop


def choose_node_for_version(survey: NodeSurvey, stop: ServiceStop, version: str) -> str:
    """Return the node that is to run a version. Raise `CommandError` if there is none."""
    holder = survey.reports[stop.node]
    if holder.has_version(version):
        return stop.node
    names = [name for name in list_nodes_that_may_serve(survey.release) if name != stop.node]
    if not holder.hold.directories:
        # Only the operator knows whether another node has the data, and says so by `undrain`.
        names = [name for name in names if name in survey.undrained_nodes]
    views = [view for view in survey.views if view.node in names and view.has_fresh_status]
    obstacle = find_canary_obstacle(holder.view, views, version)
    alternative = ""
    if not holder.hold.directories and not views:
        obstacle = NO_SHARED_DISK
        alternative = (
            " If another node has the restored data too, as on a file share, you can instead"
            " undrain that node, and run `active-passive start` to try the new version there."
        )
    if obstacle:
        raise CommandError(
            f"Nothing was changed, because version {version} was published during the stop, and"
            f" {obstacle}. To start with version {holder.installed_version}, which {stop.node} has,"
            f" restore its files, and run {PUBLISH_COMMAND} and `active-passive start`. Then"
            " publish the new version. If the old one has damaged the data meanwhile, repeat the"
            f" restore.{alternative}"
        )
    chosen = min(views, key=lambda view: compute_canary_cost(view, version))
    if chosen.application != version and survey.release.maintenance_until:
        raise CommandError(
            f"Nothing was changed, because no node installs version {version} in maintenance mode."
            " Run `active-passive maintenance off`, and then `active-passive start` again."
        )
    return chosen.node


def compute_canary_cost(view: NodeView, version: str) -> tuple[bool, ...]:
    """Return the arguments against running a version on a drained node, the weightiest first."""
    has_working_version_to_lose = bool(view.application)
    return (view.application != version, has_working_version_to_lose, bool(view.unfit_reason))


def renew_stop(survey: NodeSurvey, stop: ServiceStop) -> None:
    """Repeat `stop`, if a failed `start` or an `undrain` has undone a part of it."""
    hold = survey.reports[stop.node].hold
    if survey.undrained_nodes == [survey.stop.node] == [stop.node] and hold.is_held:
        return
    for name, report in survey.reports.items():
        if report.hold.has_role:
            validate_data_is_unused(survey, name)
    survey.session.echo(f"Stopping the service again. {stop.node} gets the data.")
    obstacle = stop_service(survey, stop).obstacle
    survey.fetch_reports()
    if obstacle or survey.errors.keys() & stop.held:
        problem = obstacle or " ".join(survey.errors.values())
        raise CommandError(
            f"The service was not started. {problem} To go on, run `active-passive start` again."
        )


def resume_with_version(survey: NodeSurvey, name: str, version: str) -> None:
    """Start the service on the node that has the data, and have its version tried if need be."""
    view = survey.reports[name].view
    # A trial must not begin before this, because it would count the hold as a failure.
    release_undrained_node(survey, name)
    has_failed = has_version_failed(view, survey.release.application)
    if view.application != version and (survey.stop.canary != name or has_failed):
        survey.publish(lambda release: request_trial(release, name, version))


def install_version(survey: NodeSurvey, name: str, version: str) -> StartFailure | None:
    """Have a drained node install a version unless it has served there. Return why that failed."""
    if survey.reports[name].view.application == version:
        return None
    validate_data_is_unused(survey, survey.stop.node)
    survey.session.echo(f"Installing version {version} on {name}.")
    survey.publish(lambda release: request_trial(release, name, version))
    return wait_for_installation(survey, name)


def wait_for_installation(survey: NodeSurvey, name: str) -> StartFailure | None:
    """Wait until the rollout wants a node to take over. Return why it does not, or None."""
    names = [survey.stop.node, name]
    setup_errors = locate_errors(survey, name)._replace(units=(SETUP_UNIT,))
    last_seen_at = time.monotonic()
    deadline = last_seen_at + ROLLOUT_TIMEOUT_SECONDS
    while time.monotonic() < deadline:
        nodes = poll_nodes(survey, names)
        holder = nodes[survey.stop.node]
        canary = nodes[name]
        if is_current(survey, holder) and is_current(survey, canary):
            last_seen_at = time.monotonic()
            if has_version_failed(holder, survey.release.application):
                return StartFailure(describe_failed_version(holder), setup_errors)
            if holder.awaited_canary == name:
                blockers = [warning for warning in canary.warnings if warning.blocks_takeover]
                if not blockers:
                    return None
                if blockers[0].code != "disk_directory_pending":
                    message = f"{name} cannot take the data: {blockers[0]}."
                    return StartFailure(message, setup_errors)
            survey.watch.progress.report(name, canary.rollout_message or "")
        elif time.monotonic() - last_seen_at > ABSENCE_SECONDS:
            message = f"{' or '.join(names)} has not applied the release."
            return explain_lost_node(survey, nodes.values()) or StartFailure(message, setup_errors)
        time.sleep(1)
    return StartFailure(f"{name} has not installed the version in time.", setup_errors)


def is_current(survey: NodeSurvey, node: NodeView) -> bool:
    """Return whether a node's status describes the present, and reflects the latest release."""
    return node.has_fresh_status and node.generation >= survey.release.generation


def hand_data_over(survey: NodeSurvey, name: str, version: str) -> None:
    """Lift the hold of a drained node, and drain the node that has the data in its place."""
    stop = survey.stop
    finish_work_on_data(survey, stop.node)
    survey.session.echo(f"Moving the data to {name}, and starting version {version} there.")
    should_forget_failures = True
    arguments = (should_forget_failures, stop.kept_units)
    survey.access.call(name, hold_program.release_passive_node, *arguments)
    survey.publish(lambda release: move_data_to_canary(release, name, version))


def wait_for_trial(survey: NodeSurvey, name: str, version: str) -> StartFailure | None:
    """Wait until a serving version has passed its trial. Return why it has not, or None."""
    others = [view for view in survey.views if view.node != name]
    # The rollout does not try a version again that has served here. But a node with another
    # version must not take over just because the first seconds have gone well.
    has_other_version = any(view.application != version for view in others)
    required_seconds = VERSION_TRIAL_SECONDS if has_other_version else 0
    if has_other_version:
        survey.session.echo(
            f"Version {version} runs on {name}. The other nodes stay drained until it has served"
            f" for {required_seconds:.0f} s."
        )
    deadline = time.monotonic() + TRIAL_TIMEOUT_SECONDS
    while True:
        node = poll_nodes(survey, [name])[name]
        if is_current(survey, node):
            state = judge_version(node, version)
            if state == VersionState.FAILED:
                return StartFailure(describe_failed_version(node), locate_errors(survey, name))
            if node.failed_units or node.crashes:
                return explain_failed_start(survey, node)
            if state == VersionState.INSTALLED and (node.serving_seconds or 0) >= required_seconds:
                return None
            if node.role != "active":  # A loss of quorum, for example, interrupts the trial.
                survey.watch.progress.report(name, node.reason)
        if time.monotonic() > deadline:
            message = f"Version {version} has not passed its trial in time: {node.reason}."
            failure = StartFailure(message, locate_errors(survey, name))
            return explain_lost_node(survey, [node]) or failure
        time.sleep(1)


def describe_failed_version(node: NodeView) -> str:
    """Return why the published version has failed, as a node reports it."""
    return f"The rollout has stopped, because {node.rollout_message}."
