"""Tell the operator what a command is waiting for, once it has waited for a while."""

import re
from collections.abc import Callable, Iterator
from dataclasses import dataclass

from agent.config.release import Release
from deploy.status.explaining.hints import format_name_list
from deploy.status.explaining.trial_notice import describe_trial
from deploy.status.judging.cluster_view import ClusterView, Verdict, find_lagging_nodes

QUIET_SECONDS = 10


@dataclass
class WaitAnnouncer:
    """Prints why a release has not taken effect yet, and again whenever that changes."""

    echo: Callable[[str], None]
    release: Release
    timeout_seconds: float
    # This says which move of the role is outstanding, if the command waits for one.
    describe_move: Callable[[ClusterView], str] | None
    last_notice: str = ""
    announced_at: float = 0.0

    def announce(self, view: ClusterView, elapsed_seconds: float) -> None:
        """Print a notice, unless the last one is recent or differs only in its durations."""
        if elapsed_seconds - self.announced_at < QUIET_SECONDS:
            return
        notice = " ".join(self._list_reasons(view))
        without_numbers = re.sub(r"\b\d+\b", "", notice)
        if without_numbers != self.last_notice:
            self.echo(
                f"{elapsed_seconds:6.1f} s  Waiting up to {self.timeout_seconds:.0f} s. {notice}"
            )
            self.last_notice = without_numbers
            self.announced_at = elapsed_seconds

    def _list_reasons(self, view: ClusterView) -> Iterator[str]:
        """Yield the sentences that say what has yet to happen, and what holds it up."""
        if lagging_nodes := list(find_lagging_nodes(view, self.release.generation)):
            yield f"The release is not in effect on {format_name_list(lagging_nodes)} yet."
            return
        if not self.describe_move:
            yield "The nodes are carrying out the release."
            return
        yield self.describe_move(view)
        if view.verdict != Verdict.SERVED:
            yield view.summary
            return
        if trial := describe_trial(view.nodes):
            yield trial
            return
        for node in view.nodes:
            is_held_back = node.role == "unknown" or node.reason_code == "leaves_role"
            if is_held_back and not node.drained:
                prefix = f"On {node.node}, " if node.role == "unknown" else ""
                yield f"{prefix}{node.reason.rstrip('.')}."
