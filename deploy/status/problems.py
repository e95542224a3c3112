"""List the cluster's problems, each once and with one remedy.

Warnings and reasons are shown as the nodes word them, so a new one needs no code here.
"""

import math
import re
import statistics
from collections.abc import Iterator, Sequence
from datetime import datetime
from enum import IntEnum
from http import HTTPStatus
from typing import NamedTuple

from agent.installer.description import CHECK_UNIT
from agent.service.systemd import DISK_UNIT
from deploy.cluster.ports import HTTP_PORT
from deploy.status.compat_0_10 import list_all_warnings
from deploy.status.fetch import CLOCK_SKEW_WARNING_SECONDS, ClusterEndpoints
from deploy.status.hints import (
    OPEN_SHELL,
    PUBLISH_CHANGE,
    READ_LOGS,
    REMEDY_BY_CODE,
    RESET_FAILURE,
    RUN_CHECK,
    WATCH,
    ReasonFields,
    capitalize,
    collect_reason_codes,
    convert_node_commands,
    find_next_step,
    find_remedy,
    format_name_list,
    split_remedy,
)
from deploy.status.latency import describe_high_latency
from deploy.status.node_view import PEER_RESPONDS, NodeView

FREE_SPACE = (
    "enlarge the disk (docs/disk.md), or list the largest files with"
    " `active-passive shell active -- sh -c 'du -axh /srv/active | sort -h | tail'` and delete one"
    " that the service does not need with `active-passive shell active -- rm FILE`"
)
"""A failing service keeps moving, so each command finds the disk anew and leaves no shell on it."""
REJECTED_RELEASE_REMEDY = (
    "to upload the release again, run `active-passive publish`. If that does not help, see"
    ' "A node rejects a release" in docs/troubleshoot.md'
)
FOLLOW_PROGRESS = f"to follow the progress, {WATCH}"
ALLOW_SILENCE = "If the service is only busy, set `silence_seconds = 60` in [service]"

UTC_TIME_PATTERN = re.compile(r"\d{4}-\d\d-\d\dT\d\d:\d\d:\d\dZ")

SHARED_DISK_CODES = {"disk_full", "disk_nearly_full"}
SYSTEM_DISK_CODES = {"system_disk_full", "system_disk_nearly_full"}
STOP_CODES = {"service_ended", "stopped_by_hand"}
CAUSE_CODES = {
    "disk_copy_unfinished",
    "disk_owner_differs",
    "disk_owner_missing",
    "file_missing",
    "port_in_use",
    "port_loopback_only",
    "setup_changes_hidden",
    "stopped_by_hand",
    "system_disk_full",
    "update_trial_failed",
}
"""The warnings that may explain an outage, besides those that block a takeover."""
ROUTINE_CODES = {
    "application_heard_of",
    "application_on_trial",
    "application_set_up",
    "application_untried",
    "application_waits",
    "azure_event",
    "failback_waits",
    "health_unknown",
    "new_agent",
    "new_settings",
    "new_updates",
    "older_application",
    "resting",
    "setup_unfinished",
    "unit_is_new",
    "units_unknown",
    "updates_wait",
    "updating",
}
"""The reasons that end by themselves."""


class Rank(IntEnum):
    """The order of problems, which puts a cause before its consequences."""

    CLUSTER = 0  # No failover helps.
    CONTACT = 1  # A node does not report, or cannot reach another.
    CAUSE = 2  # This may be why a node has a fault.
    FAULT = 3  # A node does not serve, or avoids the active role.
    WARNING = 4
    NOTE = 5  # The operator has asked for this, or it ends by itself.


class Problem(NamedTuple):
    """Something that the operator should know. The texts have no final period."""

    rank: Rank
    message: str  # NODES stands for the names of the nodes, until `find_problems` fills them in.
    remedy: str = ""
    nodes: tuple[str, ...] = ()


NODES = "\0"  # No text from a node contains a control character.


def find_problems(cluster: ClusterEndpoints, nodes: Sequence[NodeView]) -> list[Problem]:
    """Return the problems in order of rank, with remedies for the operator's computer."""
    current = [node for node in nodes if node.is_current]
    found = [
        *_find_probe_conflict(nodes),
        *_find_silent_nodes(cluster, nodes),
        *_find_broken_links(cluster, current),
        *_find_warnings(current),
        *_find_failed_units(current),
        *_find_faults(current),
        *_find_check_of_service(current),
        *_find_rollout_problems(current),
        *_find_os_update_problems(current),
        *_find_release_problems(current),
        *_find_timing_problems(nodes),
        *_find_directives(current),
    ]
    if not any(problem.rank <= Rank.FAULT for problem in found):
        found += _find_unexplained_risks(current)
    groups: dict[str, list[Problem]] = {}
    for problem in found:
        groups.setdefault(UTC_TIME_PATTERN.sub("", problem.message), []).append(problem)
    problems = [_merge_problems(group, len(nodes)) for group in groups.values()]
    now = max((node.clock_seconds or 0 for node in nodes), default=0)
    problems = [item._replace(message=_add_ages(item.message, now)) for item in problems]
    return sorted(problems, key=lambda problem: problem.rank)


def _merge_problems(group: list[Problem], node_count: int) -> Problem:
    """Return one problem that names all the nodes and times of several reports."""
    first = group[0]
    nodes = tuple(sorted({name for problem in group for name in problem.nodes}))
    message = first.message
    if len(UTC_TIME_PATTERN.findall(message)) == 1:
        times = {time for problem in group for time in UTC_TIME_PATTERN.findall(problem.message)}
        message = UTC_TIME_PATTERN.sub(format_name_list(sorted(times)), message)
    is_everywhere = len(nodes) == node_count > 1
    if len(nodes) == 1:
        message = message.replace(f"on {NODES}, the node ", f"{NODES} ")
    if nodes:
        message = message.replace(NODES, "all nodes" if is_everywhere else format_name_list(nodes))
    selectors = ("all",) if is_everywhere else nodes
    message = describe_check_unit(convert_node_commands(message, selectors))
    remedy = convert_node_commands(first.remedy, selectors)
    return Problem(first.rank, capitalize(message), capitalize(remedy), nodes)


def _add_ages(message: str, now: float) -> str:
    """Follow each UTC time in a message with its age, so that an old event does not look new."""

    def add_age(time: re.Match[str]) -> str:
        try:
            seconds = now - datetime.strptime(time[0], "%Y-%m-%dT%H:%M:%S%z").timestamp()
        except ValueError:
            return time[0]
        if seconds < 0:
            return time[0]
        return f"{time[0]} ({format_age(seconds)} ago)"

    return UTC_TIME_PATTERN.sub(add_age, message)


def format_age(seconds: float) -> str:
    """Return a duration in the largest unit of which it has at least two, such as "90 min"."""
    for unit, unit_seconds in (("days", 86_400), ("hours", 3600), ("min", 60)):
        if seconds >= 2 * unit_seconds:
            return f"{seconds // unit_seconds:.0f} {unit}"
    return f"{seconds:.0f} s"


def describe_check_unit(message: str) -> str:
    """Leave the unit that runs `check` out of a list of units, or else call it the check."""
    unit = re.escape(CHECK_UNIT)
    message = re.sub(rf", {unit}|{unit}, ", "", message)
    message = message.replace(f"the service failed: {CHECK_UNIT}", "the service check failed")
    return message.replace(CHECK_UNIT, "the service check")


def list_candidates(nodes: Sequence[NodeView]) -> list[NodeView]:
    """Return the passive nodes that could take over, as far as they know."""
    return [node for node in nodes if node.role == "passive" and not (node.unfit or node.drained)]


def _find_probe_conflict(nodes: Sequence[NodeView]) -> Iterator[Problem]:
    passing = tuple(node.node for node in nodes if node.probe_code == HTTPStatus.OK)
    if len(passing) > 1:
        message = f"MORE THAN ONE NODE PASSES THE HEALTH PROBE: {', '.join(passing)}"
        remedy = (
            "make sure that neither your service nor a cache serves /probe.html, and run"
            " `active-passive check`"
        )
        yield Problem(Rank.CLUSTER, message, remedy, passing)


def _find_silent_nodes(cluster: ClusterEndpoints, nodes: Sequence[NodeView]) -> Iterator[Problem]:
    """Yield why the role of each such node is unknown."""
    is_private = not cluster.is_lab and all(node.public_ip == node.private_ip for node in nodes)
    if is_private and not any(node.probe_code for node in nodes):
        # Outside that network, another machine may have the address and refuse the connection.
        message = "no node responds, and the nodes can be reached only from inside their network"
        remedy = "run this command there. If you do, check that the VMs and their Apache run"
        yield Problem(Rank.CONTACT, message, remedy)
        return
    if not any(node.probe_code or node.is_refusing_connections for node in nodes):
        message = "all nodes are down, or this computer cannot reach any of them"
        remedy = (
            "if the Azure portal shows the VMs as stopped, start them. Otherwise, add this"
            " computer's address to `ssh_from` or `http_from` in cluster.toml, and run"
            " `active-passive azure up`"
        )
        if cluster.is_lab:
            remedy = _advise_on_power(cluster, [node.node for node in nodes])
        yield Problem(Rank.CONTACT, message, remedy)
        return
    down = []
    for node in nodes:
        if node.role != "unknown":
            continue
        if node.probe_code or node.is_refusing_connections:
            yield Problem(Rank.CONTACT, *_explain_unknown_role(cluster, node), (node.node,))
        elif any(peer.peer_responses.get(node.node) == PEER_RESPONDS for peer in nodes):
            # The peers' pages may have been written before a crash.
            message = (
                f"this computer gets no response from {NODES}, which the other nodes reached a"
                " moment ago"
            )
            remedy = (
                "either that node has just failed, or the network or a firewall blocks only this"
                f" computer. To see which, {WATCH}"
            )
            yield Problem(Rank.CONTACT, message, remedy, (node.node,))
        else:
            down.append(node.node)
    if down:
        message = f"{NODES} {'is' if len(down) == 1 else 'are'} down or cut off from the network"
        yield Problem(Rank.CONTACT, message, _advise_on_power(cluster, down), tuple(down))


def _advise_on_power(cluster: ClusterEndpoints, names: list[str]) -> str:
    if cluster.is_lab:
        commands = " ".join(f"`active-passive lab on {name}`" for name in names)
        return f"if the power is off, run {commands}"
    return f"start or restart {format_name_list(names)}, for example in the Azure portal"


def _explain_unknown_role(cluster: ClusterEndpoints, node: NodeView) -> tuple[str, str]:
    """Return a message and a remedy for a node that is up, but has no credible status."""
    read_logs = READ_LOGS.format(node=node.node)
    if node.is_refusing_connections:
        unit = "apache2" if cluster.cluster_port == HTTP_PORT else "apache2@bootstrap"
        return (
            f"connections to {NODES} are refused, so the cluster's Apache is not running there",
            f"unless the node is rebooting, run `systemctl restart {unit}`. If that fails, run"
            f" `active-passive check {node.node}`",
        )
    if not node.is_stale:
        # The probe changes at once when the role moves, and the status only with the next cycle.
        return (
            f"on {NODES}, {node.reason.partition('; ')[0]}",
            "this is normal for a few seconds while the service moves. If it lasts, run"
            f" `active-passive check {node.node}`",
        )
    for warning in node.warnings:
        if warning.code in SYSTEM_DISK_CODES:
            message = f"the agent on {NODES} has stopped, and last reported that {warning.message}"
            return message, warning.remedy
    if node.get_reason_fields("unfit").get("code") == "run_failed":
        return f"the agent on {NODES} cannot run: {split_remedy(node.unfit or '')[0]}", read_logs
    return (
        f"the agent on {NODES} has stopped or hangs",
        f"if it was stopped, run `systemctl start loader.timer`. Otherwise, {read_logs}",
    )


def _find_broken_links(cluster: ClusterEndpoints, nodes: list[NodeView]) -> Iterator[Problem]:
    """Yield one problem for all the links that are down between nodes that report."""
    names = {node.node for node in nodes}
    links = {
        tuple(sorted((node.node, peer)))
        for node in nodes
        for peer in names.intersection(node.unreachable_peers)
    }
    if not links:
        return
    pairs = ", and between ".join(" and ".join(link) for link in sorted(links))
    if len(links) == math.comb(len(cluster.nodes), 2):
        pairs = "all nodes"
    remedy = "check the firewalls and routes. To see the errors, run `active-passive check`"
    if cluster.is_lab:
        remedy = "to restore the lab's network, run `active-passive lab heal`"
    yield Problem(Rank.CONTACT, f"the network is down between {pairs}", remedy)


def _find_warnings(nodes: list[NodeView]) -> Iterator[Problem]:
    for node in nodes:
        warnings = list(list_all_warnings(node))
        is_moving_data = any(warning.code == "disk_copy_unfinished" for warning in warnings)
        for warning in warnings:
            if warning.code in SHARED_DISK_CODES:
                rank = Rank.CLUSTER if warning.code == "disk_full" else Rank.WARNING
                yield Problem(rank, warning.message, FREE_SPACE)
            elif not (warning.code == "stopped_by_hand" and is_moving_data):
                is_cause = warning.blocks_takeover or warning.code in CAUSE_CODES
                message, advice = split_remedy(warning.message)
                remedy = _join_steps(advice, warning.remedy, find_next_step(warning, node.node))
                rank = Rank.CAUSE if is_cause else Rank.WARNING
                yield Problem(rank, f"on {NODES}, {message}", remedy, (node.node,))


def _quote(
    rank: Rank,
    node: NodeView,
    text: str,
    reason: ReasonFields | None = None,
    default_remedy: str = READ_LOGS,
) -> Problem:
    """Return a problem in a node's own words, with the remedy in the text or else for the code."""
    message, remedy = split_remedy(text)
    codes = collect_reason_codes(reason or {})
    if codes & ROUTINE_CODES and "setup_failed" not in codes:
        rank = Rank.NOTE
    if rank == Rank.NOTE:
        default_remedy = FOLLOW_PROGRESS
    remedy = remedy or find_remedy(reason or {}, node.node) or default_remedy.format(node=node.node)
    return Problem(rank, f"on {NODES}, {message}", remedy, (node.node,))


def _join_steps(*steps: str) -> str:
    """Return one remedy that has a sentence for each step that is not empty."""
    return ". ".join(capitalize(step) for step in steps if step)


def list_failed_units(node: NodeView) -> list[str]:
    """Return the units that have failed on a node. The check counts only if no other unit has."""
    units = list(node.failed_units)
    unfit = node.get_reason_fields("unfit")
    if not units and unfit.get("code") == "service_failed" and "unit" in unfit:
        units = [unfit["unit"]]  # Agents up to 0.10.0 name only the first.
    return [unit for unit in units if unit != CHECK_UNIT] or units


def _find_failed_units(nodes: list[NodeView]) -> Iterator[Problem]:
    """Yield one problem each for the failures of the disk, of the user's units and of the check."""
    failures = {node.node: list_failed_units(node) for node in nodes if not _has_failed_trial(node)}
    on_disk = tuple(name for name, units in failures.items() if DISK_UNIT in units)
    on_check = tuple(name for name, units in failures.items() if units == [CHECK_UNIT])
    others = tuple(name for name in failures if failures[name] and name not in on_disk + on_check)
    if on_disk:
        message = f"the shared disk could not be mounted or stopped working on {NODES}"
        yield Problem(Rank.FAULT, message, RESET_FAILURE.format(node=on_disk[0]), on_disk)
    if others:
        units = sorted({unit for name in others for unit in failures[name]})
        message = f"{format_name_list(units)} failed on {NODES}"
        yield Problem(Rank.FAULT, message, RESET_FAILURE.format(node=others[0]), others)
    if on_check:
        remedy = RESET_FAILURE.format(node=on_check[0])
        if len(on_check) > 1:
            remedy += f". {ALLOW_SILENCE}"
        message = f"the service stopped answering its check on {NODES}"
        yield Problem(Rank.FAULT, message, remedy, on_check)


def _has_failed_trial(node: NodeView) -> bool:
    """Return whether the report of a failed rollout covers what is wrong with this node."""
    reason = node.get_reason_fields("application_due")
    return reason.get("code") == "application_failed" and reason.get("node") == node.node


def _find_faults(nodes: list[NodeView]) -> Iterator[Problem]:
    """Yield why each node does not serve or avoids the role, unless another problem says it."""
    can_serve = list_candidates(nodes) or any(node.role == "active" for node in nodes)
    has_failures = any(map(list_failed_units, nodes))
    for node in nodes:
        if node.drained:
            remedy = REMEDY_BY_CODE["drained"].format(node=node.node)
            rank = Rank.NOTE if can_serve else Rank.FAULT
            yield Problem(rank, f"an operator has drained {NODES}", remedy, (node.node,))
        if _has_failed_trial(node):
            continue
        for text, reason in _list_fault_reasons(node):
            # A start also times out while a unit fails or the disk refuses, here or elsewhere.
            is_consequence = reason.get("code") == "late_start" and has_failures
            if not is_consequence and not _is_reported_elsewhere(node, text, reason):
                yield _quote(Rank.FAULT, node, text, reason)


def _find_check_of_service(nodes: list[NodeView]) -> Iterator[Problem]:
    """Yield a problem if one health check fails on all passive nodes, and only on them."""
    if not any(node.role == "active" and not node.unfit for node in nodes):
        return
    checks = {
        node.get_reason_fields("unfit").get("check") for node in nodes if node.role != "active"
    }
    if len(checks) == 1 and (check := checks.pop()):
        message = f"the health check {check} fails on all passive nodes"
        remedy = "a health check must not query your service, because passive nodes do not run it"
        yield Problem(Rank.WARNING, message, remedy)


def _list_fault_reasons(node: NodeView) -> Iterator[tuple[str, ReasonFields]]:
    """Yield why a node is unfit, or else why it avoids the active role or does not serve."""
    if node.setup:
        yield f"the service is not installed: {node.setup}", node.get_reason_fields("setup")
    elif node.unfit:
        yield node.unfit, node.get_reason_fields("unfit")
    elif node.reason_code in ("active", "leaves_role") and not node.failed_units:
        cause = node.get_reason_fields("reason").get("cause")
        if cause:
            yield node.cause or node.reason, cause


def _is_reported_elsewhere(node: NodeView, text: str, reason: ReasonFields) -> bool:
    """Return whether a warning or another kind of problem covers a node's reason."""
    code = reason.get("code")
    if code in ("agent_on_trial", "drained", "promotion_would_fail"):
        return True
    if code == "service_failed" and list_failed_units(node):
        return True
    if node.application_due and collect_reason_codes(reason) & ROUTINE_CODES - {"resting"}:
        return True
    if code in STOP_CODES and node.role == "active":
        return any(warning.code == "stopped_by_hand" for warning in node.warnings)
    return any(warning.message in text for warning in node.warnings)


def _find_unexplained_risks(nodes: list[NodeView]) -> Iterator[Problem]:
    """Yield that a node has no quorum or no standby, for when no other problem is the cause."""
    for node in nodes:
        if node.reason_code == "no_majority":
            yield Problem(Rank.CONTACT, node.reason, RUN_CHECK.format(node=node.node), (node.node,))
        elif node.no_failover:
            yield Problem(Rank.WARNING, node.no_failover, "to see why, run `active-passive check`")


def _find_rollout_problems(nodes: list[NodeView]) -> Iterator[Problem]:
    """Yield how far each node is with a new application version, or where that has failed."""
    failures: dict[str, Problem] = {}
    for node in nodes:
        reason = node.get_reason_fields("application_due")
        if node.application_due and reason.get("code") == "application_failed":
            # Every node reports this, and agents of different versions word it differently.
            name = reason.get("node", node.node)
            message = f"the rollout has stopped, because {node.application_due}"
            problem = Problem(Rank.FAULT, message, find_remedy(reason, name), (name,))
            failures.setdefault(name, problem)
        elif node.application_due:
            yield _quote(Rank.WARNING, node, node.application_due, reason)
    yield from failures.values()


def _find_os_update_problems(nodes: list[NodeView]) -> Iterator[Problem]:
    for node in nodes:
        has_failed_trial = any(warning.code == "update_trial_failed" for warning in node.warnings)
        if not node.updates or has_failed_trial:
            continue
        reason = node.get_reason_fields("updates")
        problem = _quote(Rank.WARNING, node, node.updates, reason)
        if reason.get("code") == "updates_failed" and "active-passive patch" not in node.updates:
            retry = "once the cause is fixed, run `active-passive patch`"
            problem = problem._replace(remedy=_join_steps(problem.remedy, retry))
        yield problem


def _find_release_problems(nodes: list[NodeView]) -> Iterator[Problem]:
    """Yield the nodes that reject the newest release, lack it, or are trying its agent."""
    releases = [(node, node.release) for node in nodes if node.release]
    newest = max((release.current_generation for _, release in releases), default=0)
    for node, release in releases:
        if release.ignored:
            yield _quote(Rank.WARNING, node, release.ignored, default_remedy=OPEN_SHELL)
        if release.refused:
            text = f"the agent rejected a release: {release.refused}"
            reason = node.get_reason_fields("refused")
            yield _quote(Rank.WARNING, node, text, reason, REJECTED_RELEASE_REMEDY)
        elif release.effective_generation < newest:
            yield _quote(Rank.NOTE, node, "the newest release is not in effect yet")
        if not release.proven and not node.updates:
            text = "there is a new agent version, which is still in its trial period"
            yield _quote(Rank.NOTE, node, text)


def _find_timing_problems(nodes: Sequence[NodeView]) -> Iterator[Problem]:
    """Yield a link that is too slow, and each clock that is far from the median of all nodes."""
    if latency := describe_high_latency(nodes):
        message, remedy = latency
        yield Problem(Rank.WARNING, message, _join_steps(remedy, PUBLISH_CHANGE))
    clocks = {node.node: node.clock_seconds for node in nodes if node.clock_seconds}
    for name, clock in clocks.items():
        skew_seconds = clock - statistics.median_low(clocks.values())
        if abs(skew_seconds) > CLOCK_SKEW_WARNING_SECONDS:
            direction = "ahead of" if skew_seconds > 0 else "behind"
            message = (
                f"the clock of {name} is {abs(skew_seconds):.0f} s {direction} the other nodes"
            )
            remedy = "to check its time synchronization, run `timedatectl status`"
            yield Problem(Rank.WARNING, message, remedy, (name,))


def _find_directives(nodes: list[NodeView]) -> Iterator[Problem]:
    """Yield the operator's overrides that are in effect, and any job that delays a planned move."""
    for node in nodes:
        if node.prefer:
            remedy = "to end it, run `active-passive switchover off`"
            yield Problem(Rank.NOTE, f"a switchover to {node.prefer} is in effect", remedy)
        if node.role_pin_reason:
            commands = ""
            if node.maintenance_until:
                commands += " `active-passive maintenance off`"
            if node.failback == "never":
                commands += " `active-passive failback auto`"
            message = f"a healthy active node stays active: {node.role_pin_reason}"
            yield Problem(Rank.NOTE, message, commands and f"to end this, run{commands}")
        if node.failback not in ("auto", "never", None):
            yield Problem(Rank.NOTE, f"a recovered preferred node becomes active {node.failback}")
        _, _, awaited_job = node.reason.partition("; ")
        if awaited_job and node.reason_code == "active" and not node.outage:
            yield Problem(Rank.NOTE, awaited_job)
