"""Keep a passive node out of planned moves while a warning says that it could not serve."""

from collections.abc import Iterable

from agent.protocol.context import ClusterContext
from agent.util.node_warning import NodeWarning
from agent.util.reason import Reason


def add_takeover_blocker(context: ClusterContext, found: Iterable[NodeWarning]) -> ClusterContext:
    """Return the context with the first warning that blocks a takeover, unless it has one."""
    warning = next((warning for warning in found if warning.blocks_takeover), None)
    if warning is None or context.problems.takeover_blocker:
        return context
    message = f"a promotion would fail: {warning.message}"
    blocker = Reason("promotion_would_fail", message, warning=warning.code)
    return context._replace(problems=context.problems._replace(takeover_blocker=blocker))
