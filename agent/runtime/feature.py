"""Define the hooks through which features take part in the agent's main loop.

Only `loader.py` knows which features exist.
"""

from collections.abc import Iterable, Mapping, Sequence
from typing import Any, NamedTuple

from agent.config.identity import Identity
from agent.config.nodes_info import Nodes
from agent.config.release import Release
from agent.config.settings import AgentSettings
from agent.protocol.context import ClusterContext
from agent.protocol.state import RolePhase
from agent.rules.effects import CycleResult
from agent.util.background import BackgroundTasks, BackgroundWorker
from agent.util.node_warning import NodeWarning
from agent.util.paths import Paths
from agent.util.reason import Reason


class NodeFacts(NamedTuple):
    """The read-only view of the node that features get. It is renewed around each cycle."""

    paths: Paths
    settings: AgentSettings
    identity: Identity
    nodes: Nodes
    addresses: Mapping[str, str]  # The address at which this node reaches each peer.
    release: Release | None
    context: ClusterContext  # This lacks what the features and the operator's commands add.
    role: RolePhase | str
    has_outdated_files: bool  # The node has yet to install the scripts of the current release.
    peers_with_marker: frozenset[str]  # These peers publish a heartbeat for this node.


class Feature:
    """A task besides the election. An error in a hook ends that hook and becomes a warning.

    Each hook does nothing until it is overridden.

    The hooks run in the thread that votes, so they must not wait for systemd or another program.
    Run a query in a worker from `create_worker`, and pass a command to `SYSTEMD_QUEUE`, which keeps
    the commands in order. Set `blocks_promotion` if the command would harm an active node.
    tests/agent/support/main_thread.py lists the functions that may wait, and fails each run in
    which another one does.
    """

    def __init__(self, node: NodeFacts, background: BackgroundTasks, run_deadline: float) -> None:
        """Create the feature for one run, which is one pass of the agent's main loop.

        `run_deadline` is a value of `time.monotonic()`, or 0 for `loader.py check`.
        """
        self.node = node
        self.background = background
        self.run_deadline = run_deadline
        self.paths = node.paths
        self.settings = node.settings
        self.start_run()

    def create_worker(self) -> BackgroundWorker[Any]:
        """Return a new background thread whose errors are reported as this feature's."""
        return self.background.create_worker(type(self).__name__)

    def start_run(self) -> None:
        """Initialize the feature when a main loop pass begins, such as by loading saved state."""

    def before_cycle(self, context: ClusterContext) -> ClusterContext:
        """Return the context of the next election cycle, with this feature's findings added.

        An override must keep what other features have set, such as an earlier `unfit_reason`.
        """
        return context

    def after_cycle(self, _result: CycleResult, /) -> Mapping[str, Any]:
        """Process a cycle's result, and return fields of `NodeStatus` by JSON key."""
        return {}

    def list_warnings(self, _result: CycleResult, /) -> Iterable[NodeWarning]:
        """Return this feature's current warnings. This is called after each `after_cycle`."""
        return ()

    def announce_cycle(self, result: CycleResult, warnings: Sequence[NodeWarning]) -> None:
        """Pass on the result of an election cycle, with the warnings of all features."""

    def finish_run(self) -> bool:
        """Finish a main loop pass. Return False to keep a recent update from being confirmed."""
        return True

    def find_problems(self) -> Iterable[Reason | NodeWarning]:
        """Return problems for `loader.py check` to print. This must change nothing."""
        return ()


class FitnessCheck(Feature):
    """A feature on the safety path, because it judges whether this node may serve.

    An error in `start_run`, `before_cycle` or `after_cycle` demotes the node. The other hooks only
    report or tidy up, so their errors are contained like those of any feature.
    """
