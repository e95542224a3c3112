"""Keeps a node passive until systemd has accepted the commands that only suit a passive node."""

from agent.protocol.context import ClusterContext
from agent.runtime.feature import FitnessCheck
from agent.util.reason import Reason
from agent.util.systemd_queue import SYSTEMD_QUEUE

SYSTEMD_BUSY_REASON = Reason(
    "systemd_busy", "the node is waiting for systemd to begin an update or to reset failed units"
)


class QueuedCommandsFeature(FitnessCheck):
    """Delays a promotion while a command for an installation or a reboot is on its way.

    A command that has timed out no longer counts, although systemd may still carry it out.
    """

    def before_cycle(self, context: ClusterContext) -> ClusterContext:
        """Mark this passive node as unfit while such a command is on its way. It still votes."""
        if self.node.role:
            return context
        # An installer that systemd has started late waits for the end of this main loop pass.
        is_installer_waiting = self.paths.lock_wanted_flag.exists()
        if not SYSTEMD_QUEUE.blocks_promotion and not is_installer_waiting:
            return context
        reason = context.problems.unfit_reason or SYSTEMD_BUSY_REASON
        return context._replace(problems=context.problems._replace(unfit_reason=reason))
