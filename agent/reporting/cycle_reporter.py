"""Report each election cycle in `status.json`, the metrics, the history and the log."""

import logging
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

from agent.protocol.state import ElectionState, RolePhase
from agent.reporting.history import HistoryRecorder, record_history_event
from agent.reporting.legacy_status import build_warning_entries
from agent.reporting.metrics import write_metrics
from agent.reporting.node_status import NodeStatus, add_status_entries
from agent.reporting.status_page import build_minimal_status, build_status_page, write_status_page
from agent.reporting.trace_log import log_cycle_trace
from agent.rules.effects import CycleResult, find_unfit_reason
from agent.runtime.executor import EffectExecutor
from agent.util.containment import contain
from agent.util.log import log_role, log_to_journal
from agent.util.node_warning import NodeWarning
from agent.util.reason import Reason


class CycleSummary(NamedTuple):
    """The facts about a cycle whose change is worth a new entry in the log."""

    role: RolePhase | str
    responding_peers: frozenset[str]
    peer_votes: Mapping[str, str | None]  # The candidate of each peer.
    own_vote: str | None
    warning: str
    unfit_reason: Reason | None
    has_cluster_outage: bool


def summarize_cycle(result: CycleResult, warning: str) -> CycleSummary:
    """Return the facts about a cycle that decide whether it is logged."""
    state = result.state
    view = result.view
    votes = {
        name: marker.vote.candidate if marker.vote else None
        for name, marker in view.markers.items()
    }
    return CycleSummary(
        role=state.role,
        responding_peers=view.responding_peers,
        peer_votes=votes,
        own_vote=state.vote.candidate if state.vote else None,
        warning=warning,
        unfit_reason=find_unfit_reason(result),
        has_cluster_outage=bool(result.cluster_outage),
    )


class CycleReporter:
    """Reports the cycles of one main loop pass. Each report is made even if another one fails."""

    def __init__(self, executor: EffectExecutor, state: ElectionState) -> None:
        self._executor = executor
        self._paths = executor.paths
        self._last_summary: CycleSummary | None = None
        self._history: HistoryRecorder | None = None
        with contain("history"):
            self._history = HistoryRecorder(self._paths, state)

    def report_cycle(
        self, result: CycleResult, entries: Mapping[str, Any], warnings: Sequence[NodeWarning]
    ) -> None:
        """Report a cycle, with the features' `entries` for `status.json` and their warnings."""
        warning_entries = build_warning_entries(warnings)
        status = None
        with contain("status_page"):
            page = build_status_page(self._executor, result)
            status = self._publish_status(page, {**entries, **warning_entries})
        if status:
            with contain("metrics"):
                write_metrics(self._paths.metrics, status)
            with contain("history"):
                self._record_history(status, result)
        else:
            with contain("status_page"):
                self._publish_status(build_minimal_status(result), warning_entries)
        with contain("history"):
            self._report_aborted_starts()
        with contain("log"):
            self._log_if_changed(result, warning_entries["warning"])

    def _publish_status(self, page: NodeStatus, entries: Mapping[str, Any]) -> NodeStatus:
        """Add the features' entries to a status, write it to `status.json`, and return it."""
        status = add_status_entries(page, entries)
        with contain("status_page"):  # The history may be on another disk, which is not full.
            write_status_page(self._paths, status)
        return status

    def _record_history(self, status: NodeStatus, result: CycleResult) -> None:
        """Add the changes since the last cycle to the history."""
        probe_changes = self._executor.probe_changes
        self._executor.probe_changes = []
        if self._history:
            self._history.record_cycle(status, result, probe_changes)

    def _report_aborted_starts(self) -> None:
        """Say why this node gave up the role before it served, which is no change of role."""
        while self._executor.aborted_starts:
            aborted_at, cause = self._executor.aborted_starts.pop(0)
            message = f"the start of the service was aborted because {cause}"
            logging.warning(message)
            log_to_journal(message, warning=True)
            reason = Reason("gave_up", message, cause=cause)
            record_history_event(self._paths, "aborted", aborted_at, reason)

    def _log_if_changed(self, result: CycleResult, warning: str) -> None:
        """Log a cycle unless nothing of note differs from the previous one."""
        summary = summarize_cycle(result, warning)
        if summary == self._last_summary:
            return
        self._last_summary = summary
        log_cycle_trace(self._executor, result)
        if warning:
            logging.warning(warning)
        reason = result.reason.message
        if warning not in reason:
            reason += f". Warning: {warning}"
        role = "active" if result.state.role == RolePhase.SERVING else "passive"
        log_role(self._paths, role, reason, warning=bool(warning))
