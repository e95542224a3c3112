"""List the cluster's problems, each once and with one remedy."""

import math
from collections.abc import Iterator, Sequence
from dataclasses import replace

from deploy.status.explaining.contact_problems import SYSTEM_DISK_CODES, find_contact_problems
from deploy.status.explaining.differing_units import find_differing_units
from deploy.status.explaining.hints import (
    NODE_COMMAND_PATTERN,
    capitalize,
    format_name_list,
    wrap_node_commands,
)
from deploy.status.explaining.lab_memory import (
    MEMORY_MESSAGE,
    MEMORY_REMEDY,
    is_lab_full,
    is_lab_nearly_full,
)
from deploy.status.explaining.old_agents import find_old_agents
from deploy.status.explaining.problem import NODE_NAMES_PLACEHOLDER, Priority, Problem
from deploy.status.explaining.reported_problems import find_quorum_problems, find_reported_problems
from deploy.status.explaining.trial_notice import describe_trial
from deploy.status.explaining.unfinished_stop import find_unfinished_stop, omit_effects_of_stop
from deploy.status.reading.fetch import ClusterEndpoints
from deploy.status.reading.node_view import NodeView

LOG_MARGIN_HOURS = 0.25  # An error precedes the failover, and the operator needs time to react.
DISK_SPACE_CODES = {"disk_full", "disk_nearly_full", *SYSTEM_DISK_CODES}


def find_problems(cluster: ClusterEndpoints, nodes: Sequence[NodeView]) -> list[Problem]:
    """Return the cluster's problems, the most serious first, worded as `status` prints them.

    If several nodes report the same problem and need the same commands, it is listed once.
    """
    if cluster.is_lab and is_lab_nearly_full():
        return _find_problems_of_full_lab(cluster, nodes)
    return _find_node_problems(cluster, nodes)


def _find_problems_of_full_lab(
    cluster: ClusterEndpoints, nodes: Sequence[NodeView]
) -> list[Problem]:
    """Return the problems of a lab that is short of memory, which its nodes take for full disks."""
    problems = _find_node_problems(cluster, [_omit_disk_space_warnings(node) for node in nodes])
    shortage = Problem(Priority.WARNING, MEMORY_MESSAGE, MEMORY_REMEDY)
    faults = [problem for problem in problems if problem.priority == Priority.NODE_FAULT]
    if faults or is_lab_full():
        # The other problems are probably consequences, whose remedies would not help.
        cause = shortage._replace(priority=Priority.CLUSTER_FAULT)
        return [cause, *(fault._replace(remedy="") for fault in faults)]
    return sorted([shortage, *problems], key=lambda problem: problem.priority)


def _omit_disk_space_warnings(node: NodeView) -> NodeView:
    warnings = tuple(warning for warning in node.warnings if warning.code not in DISK_SPACE_CODES)
    return replace(node, warnings=warnings)


def _find_node_problems(cluster: ClusterEndpoints, nodes: Sequence[NodeView]) -> list[Problem]:
    """Return the problems that the nodes report or have, merged, sorted and worded."""
    current_nodes = [node for node in omit_effects_of_stop(nodes) if node.has_fresh_status]
    reports = [*find_contact_problems(cluster, nodes), *find_unfinished_stop(nodes)]
    reports += find_differing_units([node for node in nodes if node.has_fresh_status])
    reports += [*find_old_agents(nodes), *find_reported_problems(current_nodes)]
    # A missing quorum or standby is worth its own paragraph only if nothing else explains it.
    if not any(report.can_cause_outage for report in reports):
        reports += find_quorum_problems(current_nodes)
    if describe_trial(nodes):  # The headline then says what the nodes are waiting for.
        reports = [report for report in reports if report.priority != Priority.PROGRESS]
    merged: dict[tuple[str, ...], Problem] = {}
    for report in reports:
        key = (report.message, *NODE_COMMAND_PATTERN.findall(report.remedy))
        first = merged.get(key, report)
        merged[key] = first._replace(nodes=tuple(sorted({*first.nodes, *report.nodes})))
    problems = sorted(merged.values(), key=lambda problem: problem.priority)
    return [_finish_wording(problem, nodes) for problem in _stagger_repairs(problems, nodes)]


def _stagger_repairs(problems: list[Problem], nodes: Sequence[NodeView]) -> Iterator[Problem]:
    """Yield the problems, with disruptive remedies offered for only one node.

    Two nodes that reboot together can cost the quorum. That is also true of drained nodes, because
    they vote. The node with the most serious problem comes first, and preferably a passive one.
    """
    active_names = {node.node for node in nodes if node.role == "active"}
    for problem in problems:
        if not problem.is_disruptive:
            yield problem
            continue
        *_, first_node = min(
            (other.priority, name in active_names, name)
            for other in problems
            if other.is_disruptive
            for name in other.nodes
        )
        if first_node not in problem.nodes:
            remedy = f"repair {first_node} first. `status` then shows the next step"
            yield problem._replace(remedy=remedy)
            continue
        sentences = []
        if len(problem.nodes) > 1:
            sentences.append(f"Repair one node at a time, beginning with {first_node}")
        if first_node in active_names:
            sentences.append("The repair can interrupt the service")
        remedy = ". ".join([*sentences, capitalize(problem.remedy)])
        yield problem._replace(remedy=remedy, repair_node=first_node)


def _finish_wording(problem: Problem, all_nodes: Sequence[NodeView]) -> Problem:
    """Return a problem as it is printed, with the names of its nodes and commands to copy."""
    is_on_all_nodes = len(problem.nodes) == len(all_nodes) > 1
    message = problem.message
    remedy = capitalize(problem.remedy)
    if problem.nodes:
        node_names = "all nodes" if is_on_all_nodes else format_name_list(problem.nodes)
        message = message.replace(NODE_NAMES_PLACEHOLDER, node_names)
    if problem.nodes and not problem.is_verbatim:
        selectors = ("all",) if is_on_all_nodes else problem.nodes
        if problem.repair_node:
            selectors = (problem.repair_node,)
        message = wrap_node_commands(message, selectors)
        remedy = wrap_node_commands(remedy, selectors)
    for node in all_nodes:
        remedy = _extend_logs_to_failure(remedy, node)
    return problem._replace(message=message, remedy=remedy)


def _extend_logs_to_failure(remedy: str, node: NodeView) -> str:
    """Add `--since` to a passive node's `logs` command if its failure is not in the last hour."""
    hours = math.ceil((node.failure_age_seconds or 0) / 3600 + LOG_MARGIN_HOURS)
    if hours <= 1 or not node.is_declining_role:
        return remedy
    command = f"active-passive logs {node.node}"
    return remedy.replace(f"`{command}`", f"`{command} --since {hours}h`")
