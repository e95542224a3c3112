"""List the cluster's problems, each once and with one remedy."""

import re
from collections.abc import Sequence
from datetime import datetime

from agent.installer.description import CHECK_UNIT
from deploy.status.contact_problems import find_contact_problems
from deploy.status.fetch import ClusterEndpoints
from deploy.status.hints import capitalize, convert_node_commands, format_name_list
from deploy.status.node_view import NodeView
from deploy.status.problem import NODE_NAMES_PLACEHOLDER, Problem
from deploy.status.reported_problems import find_quorum_problems, find_reported_problems

UTC_TIME_PATTERN = re.compile(r"\d{4}-\d\d-\d\dT\d\d:\d\d:\d\dZ")


def find_problems(cluster: ClusterEndpoints, nodes: Sequence[NodeView]) -> list[Problem]:
    """Return the cluster's problems by priority, with remedies for the operator's computer."""
    current_nodes = [node for node in nodes if node.is_current]
    reports = [*find_contact_problems(cluster, nodes), *find_reported_problems(current_nodes)]
    # A missing quorum or standby is worth its own paragraph only if nothing else explains it.
    if not any(report.can_cause_outage for report in reports):
        reports += find_quorum_problems(current_nodes)
    reports_by_message: dict[str, list[Problem]] = {}
    for report in reports:
        reports_by_message.setdefault(UTC_TIME_PATTERN.sub("", report.message), []).append(report)
    problems = [
        _word_for_operator(_merge_reports(equal_reports), nodes)
        for equal_reports in reports_by_message.values()
    ]
    return sorted(problems, key=lambda problem: problem.priority)


def _merge_reports(reports: list[Problem]) -> Problem:
    """Return one problem with the nodes and times of reports that differ only in those."""
    message = reports[0].message
    if len(UTC_TIME_PATTERN.findall(message)) == 1:
        times = {time for report in reports for time in UTC_TIME_PATTERN.findall(report.message)}
        message = UTC_TIME_PATTERN.sub(format_name_list(sorted(times)), message)
    node_names = {name for report in reports for name in report.nodes}
    return reports[0]._replace(message=message, nodes=tuple(sorted(node_names)))


def _word_for_operator(problem: Problem, all_nodes: Sequence[NodeView]) -> Problem:
    """Fill in a problem's node names and ages, and wrap its commands for nodes in `shell`."""
    message = problem.message
    shell_targets = problem.nodes
    if len(problem.nodes) == 1:
        message = message.replace(f"on {NODE_NAMES_PLACEHOLDER}, the node ", f"{problem.nodes[0]} ")
    if len(problem.nodes) == len(all_nodes) > 1:
        message = message.replace(NODE_NAMES_PLACEHOLDER, "all nodes")
        shell_targets = ("all",)
    elif problem.nodes:
        message = message.replace(NODE_NAMES_PLACEHOLDER, format_name_list(problem.nodes))
    cluster_time = max(node.clock_seconds or 0 for node in all_nodes)
    message = _append_ages(hide_check_unit(message), cluster_time)
    return problem._replace(
        message=capitalize(convert_node_commands(message, shell_targets)),
        remedy=capitalize(convert_node_commands(problem.remedy, shell_targets)),
    )


def _append_ages(message: str, now: float) -> str:
    """Follow each past UTC time in a message with its age, so that an old event looks old."""

    def append_age(match: re.Match[str]) -> str:
        try:
            age_seconds = now - datetime.strptime(match[0], "%Y-%m-%dT%H:%M:%S%z").timestamp()
        except ValueError:  # The digits are not a date.
            return match[0]
        return f"{match[0]} ({_format_age(age_seconds)} ago)" if age_seconds >= 0 else match[0]

    return UTC_TIME_PATTERN.sub(append_age, message)


def _format_age(seconds: float) -> str:
    """Return a duration in the largest unit of which it has at least two, such as "90 min"."""
    for unit, unit_seconds in (("days", 86_400), ("hours", 3600), ("min", 60)):
        if seconds >= 2 * unit_seconds:
            return f"{seconds // unit_seconds:.0f} {unit}"
    return f"{seconds:.0f} s"


def hide_check_unit(message: str) -> str:
    """Remove the name of the service check's unit, which the operator has not written.

    The unit is left out of a list of units. If it stands alone, it is called the service check.
    """
    unit = re.escape(CHECK_UNIT)
    message = re.sub(rf", {unit}|{unit}, ", "", message)
    message = message.replace(f"the service failed: {CHECK_UNIT}", "the service check failed")
    return message.replace(CHECK_UNIT, "the service check")
