"""List the cluster's problems, each once and with one remedy."""

import re
from collections.abc import Sequence
from datetime import datetime

from agent.installer.description import CHECK_UNIT
from deploy.status.contact_problems import find_contact_problems
from deploy.status.fetch import ClusterEndpoints
from deploy.status.hints import capitalize, format_name_list, wrap_node_commands
from deploy.status.node_view import NodeView
from deploy.status.problem import NODE_NAMES_PLACEHOLDER, Problem
from deploy.status.reported_problems import find_quorum_problems, find_reported_problems

UTC_TIME_PATTERN = re.compile(r"\d{4}-\d\d-\d\dT\d\d:\d\d:\d\dZ")
HANDOVER_CAVEAT = ", which makes an active node hand over"
"""Nodes put this into a remedy whatever their role is."""


def find_problems(cluster: ClusterEndpoints, nodes: Sequence[NodeView]) -> list[Problem]:
    """Return the cluster's problems, the most serious first, worded as `status` prints them.

    If several nodes report the same problem, even with different times, it is listed once.
    """
    current_nodes = [node for node in nodes if node.has_fresh_status]
    reports = [*find_contact_problems(cluster, nodes), *find_reported_problems(current_nodes)]
    # A missing quorum or standby is worth its own paragraph only if nothing else explains it.
    if not any(report.can_cause_outage for report in reports):
        reports += find_quorum_problems(current_nodes)
    reports_by_message: dict[str, list[Problem]] = {}
    for report in reports:
        message_without_times = UTC_TIME_PATTERN.sub("", report.message)
        reports_by_message.setdefault(message_without_times, []).append(report)
    problems = [
        _finish_wording(_merge_reports(equal_reports), nodes)
        for equal_reports in reports_by_message.values()
    ]
    return sorted(problems, key=lambda problem: problem.priority)


def _merge_reports(reports: list[Problem]) -> Problem:
    """Combine several nodes' reports of the same problem into one that has all their names.

    A message such as "a unit was killed at TIME" gets the list of all reported times.
    """
    message = reports[0].message
    # With two times in one message, the lists would not show which belong together.
    if len(UTC_TIME_PATTERN.findall(message)) == 1:
        times = {time for report in reports for time in UTC_TIME_PATTERN.findall(report.message)}
        message = UTC_TIME_PATTERN.sub(format_name_list(sorted(times)), message)
    node_names = {name for report in reports for name in report.nodes}
    return reports[0]._replace(message=message, nodes=tuple(sorted(node_names)))


def _finish_wording(problem: Problem, all_nodes: Sequence[NodeView]) -> Problem:
    """Return a problem as it is printed, with the names of its nodes and commands to copy."""
    is_on_all_nodes = len(problem.nodes) == len(all_nodes) > 1
    selectors = ("all",) if is_on_all_nodes else problem.nodes
    message = problem.message
    if problem.nodes:
        node_names = "all nodes" if is_on_all_nodes else format_name_list(problem.nodes)
        message = message.replace(NODE_NAMES_PLACEHOLDER, node_names)
        if len(problem.nodes) == 1:  # "on node2, the node failed" becomes "node2 failed".
            message = message.replace(f"on {node_names}, the node ", f"{node_names} ")
    cluster_time = max(node.clock_seconds or 0 for node in all_nodes)
    message = _append_age_to_times(reword_service_check_unit(message), cluster_time)
    remedy = problem.remedy
    if not any(node.role == "active" and node.node in problem.nodes for node in all_nodes):
        remedy = remedy.replace(HANDOVER_CAVEAT, "")
    return problem._replace(
        message=capitalize(wrap_node_commands(message, selectors)),
        remedy=capitalize(wrap_node_commands(remedy, selectors)),
    )


def _append_age_to_times(message: str, now: float) -> str:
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


def reword_service_check_unit(message: str) -> str:
    """Remove the name of the service check's unit, which the operator has not written.

    The unit is left out of a list of units. If it stands alone, it is called the service check.
    """
    unit = re.escape(CHECK_UNIT)
    # Only after another unit's suffix is a comma part of a list, unlike that in "on node2, ".
    message = re.sub(rf"(\.[a-z]+), {unit}|{unit}, ", r"\1", message)
    message = message.replace(f"the service failed: {CHECK_UNIT}", "the service check failed")
    return message.replace(CHECK_UNIT, "the service check")
