"""Implement the agent's read-only commands: `--dry-run`, `--self-check` and `check`."""

import contextlib
import json
import logging
import os
import sys
import time
from collections.abc import Iterable
from dataclasses import replace
from pathlib import Path
from typing import Any

from agent import ConfigError
from agent.config.cluster_keys import read_keys
from agent.config.identity import Identity, fetch_identity
from agent.config.nodes_info import read_nodes
from agent.config.release import Release, load_current_release
from agent.config.settings import AgentSettings, read_agent_settings
from agent.data.listed_places import UNCONFINED_UNITS_PATH
from agent.protocol.context import ClusterContext
from agent.protocol.marker import format_marker
from agent.protocol.state import ElectionState, create_initial_state
from agent.reporting.closed_directories import describe_closed_directories
from agent.reporting.failed_write_advice import describe_failed_writes
from agent.reporting.local_data import LOCAL_DATA_COMMAND, advise_on_local_data
from agent.reporting.node_status import decode_node_status
from agent.reporting.outages import sees_majority
from agent.reporting.package_jobs import describe_package_jobs
from agent.reporting.redirect_advice import describe_redirected_check
from agent.reporting.timer_advice import describe_slow_relative_timers
from agent.reporting.trace_log import log_cycle_trace
from agent.rules.cycle import build_outgoing_markers, process_poll_responses
from agent.rules.effects import CycleResult, find_unfit_reason
from agent.rules.explain import explain_role
from agent.rules.observation import CycleView, EffectResult, Observation
from agent.rules.role import decide_role
from agent.runtime.executor import EffectExecutor, create_executor
from agent.runtime.feature import Feature
from agent.runtime.feature_runner import collect_node_facts
from agent.service.diagnostics import HOLD_WARNING
from agent.service.query import refresh_service_status
from agent.service.records import (
    known_units,
    read_managed_units,
)
from agent.service.stop_timeouts import describe_long_stop_timeouts
from agent.service.systemd import ACTIVE_TARGET, FILES_PARENT
from agent.util.background import BackgroundTasks
from agent.util.bounded_commands import run_command
from agent.util.clocks import read_raw_clock
from agent.util.containment import TASK_ERRORS
from agent.util.files import read_optional_text
from agent.util.http_client import create_session
from agent.util.http_types import HttpResponse, RequestError
from agent.util.json_codec import read_json
from agent.util.node_warning import NodeWarning
from agent.util.paths import Paths
from agent.util.reason import Reason

READ_ONLY_COMMANDS = ("--dry-run", "--self-check", "check", LOCAL_DATA_COMMAND)


def evaluate_responses(
    context: ClusterContext, state: ElectionState, observation: Observation
) -> CycleResult:
    """Return the election result that the observed peer responses lead to, without acting on it.

    This does the work of one poll in an election cycle: it verifies the peers' heartbeats, and
    decides on the vote and the role. Nothing is saved or published.
    """
    state = replace(state, cycle_started_at=observation.now_seconds)
    state, view = process_poll_responses(context, state, CycleView(observation), observation)
    decision = decide_role(context, state, view)
    view = view._replace(had_quorum=decision.has_quorum)
    return CycleResult(decision.state, context, view, explain_role(context, view, decision))


def poll_and_evaluate(
    paths: Paths, settings: AgentSettings, release: Release | None
) -> tuple[EffectExecutor, CycleResult]:
    """Poll all peers once, and work out the election result without acting on it.

    The `EffectExecutor` that did the polling is returned too, for further checks of the node.
    """
    try:
        identity = read_json(paths.identity, Identity) or fetch_identity(create_session())
    except RequestError as error:
        raise ConfigError(f"could not read the Azure instance metadata service: {error}") from error
    executor, state = create_executor(identity, settings, release, paths)
    responses = executor.poll_peers(frozenset(executor.context.peers))
    context = executor.node.build_context()
    observation = executor.observe()._replace(effect_result=EffectResult(responses=responses))
    return executor, evaluate_responses(context, state, observation)


def dry_run(paths: Paths, settings: AgentSettings, release: Release | None) -> None:
    """Print which peers this node reaches and how it would vote, without changing anything."""
    logging.basicConfig(level=logging.INFO, format="%(message)s", stream=sys.stdout, force=True)
    executor, result = poll_and_evaluate(paths, settings, release)
    log_cycle_trace(executor, result)
    grant = result.state.vote.to_grant(read_raw_clock()) if result.state.vote else None
    if grant:
        logging.info(
            "This node would vote for %s for the next %.0f s. Nothing was changed.",
            grant.candidate,
            grant.remaining_seconds,
        )
    else:
        logging.info("This node would not vote for any node. Nothing was changed.")


def check_node(
    paths: Paths,
    settings: AgentSettings,
    release: Release | None,
    features: Iterable[type[Feature]],
) -> None:
    """Run all diagnostics on this node. Raise `ConfigError` with one line for each problem."""
    run_self_check(paths)
    executor, result = poll_and_evaluate(paths, settings, release)
    problems = find_node_problems(executor, result, features)
    # Some conditions, such as an unreachable release web site, show only over time.
    warning_texts = list_other_published_warnings(paths, problems)
    # Advice and the output of other programs are never published, so only `check` has them.
    warning_texts += describe_long_stop_timeouts(paths, settings.planned_stop_seconds)
    warning_texts += describe_slow_relative_timers(paths)
    warning_texts += describe_redirected_check(paths)
    warning_texts += [text for text in describe_failed_writes(paths) if text not in warning_texts]
    errors = [*map(str, problems), *verify_unit_files(paths)]
    notes = [
        # The record does not say which of the two units depends on the other.
        f"{unit} runs only on the active node, because it is"
        + (" in `files`." if pulled_in_by == FILES_PARENT else f" tied to {pulled_in_by}.")
        for unit, pulled_in_by in read_managed_units(paths)
        if pulled_in_by
    ]
    with contextlib.suppress(OSError):  # Another check reports that systemd does not answer.
        notes += [f"{note}." for note in describe_closed_directories(Path(paths.root))]
    notes += (read_optional_text(Path(paths.root, UNCONFINED_UNITS_PATH[1:])) or "").splitlines()
    # `active-passive check` gives the verdict for all nodes, so it has to tell notes from advice.
    is_merged = "MERGED_CHECK" in os.environ
    for note in notes:
        print(json.dumps({"note": note}) if is_merged else note)
    for warning in warning_texts:
        print(f"Warning: {warning}")
    for line in (*describe_package_jobs(paths), *advise_on_local_data(paths)):
        print(line)
    if errors:
        raise ConfigError("\nloader.py: ".join(errors))
    if not warning_texts and not is_merged:
        print(f"{result.reason}. No problems were found on this node.")


def find_node_problems(
    executor: EffectExecutor, result: CycleResult, features: Iterable[type[Feature]]
) -> list[Reason | NodeWarning]:
    """Examine this node now, and return all problems that make the command `check` fail.

    They concern the quorum, the node's fitness for promotion, each of the agent's features, the
    service's systemd units, and the installed files.
    """
    paths = executor.paths
    reasons = (diagnose_missing_quorum(executor, result), find_unfit_reason(result))
    problems: list[Reason | NodeWarning] = [reason for reason in reasons if reason]
    node_facts = collect_node_facts(executor)
    for feature_class in features:
        # This instance is only asked for problems. It runs no main loop, so it has no deadline.
        feature = feature_class(node_facts, BackgroundTasks(), run_deadline=0.0)
        problems += feature.find_problems()
    problems += refresh_service_status(paths, (ACTIVE_TARGET, *known_units(paths))).warnings
    if paths.hold_boot_rule.exists() and HOLD_WARNING not in problems:
        problems.append(HOLD_WARNING)  # A passive node would not start the service either.
    problems += TASK_ERRORS.list_warnings()  # Errors that were caught during the checks above.
    if executor.node.outdated_files:
        file_names = ", ".join(map(str, executor.node.outdated_files))
        message = f"the agent will replace these files, which differ from the release: {file_names}"
        problems.append(Reason("new_agent", message))
    return problems


def list_other_published_warnings(
    paths: Paths, problems: Iterable[Reason | NodeWarning]
) -> list[str]:
    """Return the warnings in the running agent's status.json that `problems` does not repeat."""
    page = decode_node_status(read_json(paths.status, dict[str, Any]) or {})
    known_text = "\n".join(map(str, problems)).lower()
    return [str(each) for each in page.warnings if each.message.lower() not in known_text]


def diagnose_missing_quorum(executor: EffectExecutor, result: CycleResult) -> Reason | None:
    """Return why this node is not in contact with a majority of the nodes, or None if it is.

    The command `check` calls this outside the running agent. `view.markers` holds the heartbeats of
    the peers that have recently heard from this node.
    """
    view = result.view
    if sees_majority(result):
        return None
    peer_errors = []
    for name in executor.context.peers:
        error = executor.peer_client.last_errors.get(name) or view.marker_errors.get(name)
        if error and name not in view.markers:
            peer_errors.append(f"{name}: {error}")
    if not peer_errors:
        # The peers answer, but have not heard from this node.
        return Reason(
            "no_majority",
            "the agent has not sent a heartbeat recently and may not be running;"
            " run `journalctl -u 'loader.*'` on the node for details",
        )
    errors = "; ".join(peer_errors)
    message = f"the node has no quorum, because too few peers are reachable ({errors})"
    return Reason("no_majority", message)


def verify_unit_files(paths: Paths) -> list[str]:
    """Return the errors that `systemd-analyze verify` reports for the service's units."""
    units = known_units(paths)
    command = ["systemd-analyze", "verify", "--man=no", "--", *units]
    try:
        _, output = run_command(command, timeout_seconds=30)
    except RequestError:
        return []
    return [line for line in output.splitlines() if line.partition(": ")[0] in units]


def run_self_check(paths: Paths) -> None:
    """Verify offline that this agent can read the node's configuration and stand for election.

    The most preferred node is given simulated responses from all of its peers, and must remain a
    candidate. Raises `ConfigError` otherwise.
    """
    timing = read_agent_settings(paths.loader_conf).timing
    release = load_current_release(paths)
    nodes = release.nodes if release else read_nodes(paths)
    context = ClusterContext(next(iter(nodes)), tuple(nodes), tuple(read_keys(paths)), timing)
    now = read_raw_clock()
    observation = Observation(now, time.time(), probe_exists=False)
    booted_at = now - 10 * timing.promise_seconds  # The vote holdoff after a boot is long over.
    initial_state = create_initial_state("self-check", booted_at, timing)
    candidate_state = replace(initial_state, request_ms=int(now * 1000), is_candidate=True)
    # A peer's marker (heartbeat) counts only if it echoes this node's latest vote request.
    acknowledgement = {candidate_state.incarnation_id: candidate_state.request_ms}
    peer_state = replace(initial_state, acked_ms={context.node_name: acknowledgement})
    responses = {}
    for name in context.peers:
        peer_context = context._replace(node_name=name)
        markers = build_outgoing_markers(peer_context, peer_state, observation)
        page = format_marker(peer_context, *markers[context.node_name])
        responses[name] = HttpResponse(200, page.encode(), {}, is_complete=True)
    observation = observation._replace(effect_result=EffectResult(responses=responses))
    result = evaluate_responses(context, candidate_state, observation)
    if not result.state.is_candidate:
        raise ConfigError(
            "the agent did not become a candidate in a simulated election with all peers reachable"
        )
