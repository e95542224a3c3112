"""Define the record of the webhook's last notification, which nodes pass on in their heartbeats."""

from typing import Annotated, NamedTuple

from agent.util.json_codec import OMIT_IF_DEFAULT


class SentNotification(NamedTuple):
    """What a delivered notification said about the active node. No election rule reads this."""

    # The Unix time of the message, raised if necessary so that each one exceeds the one before.
    sequence_number: Annotated[int, "number"] = 0
    webhook_id: Annotated[str, "hook"] = ""
    active_node: Annotated[str, "node"] = ""  # The last node that was said to be active.
    term: Annotated[int, "term"] = 0  # The election term of that node.
    # If the message reported an outage, this is the Unix time at which the outage began.
    outage_began_at: Annotated[int | None, "outage", OMIT_IF_DEFAULT] = None
    # The last rollout that was said to have failed.
    failed_rollout_id: Annotated[str, "failed", OMIT_IF_DEFAULT] = ""
    partial_outage_id: Annotated[str, "partial", OMIT_IF_DEFAULT] = ""  # See `Marker`.

    @property
    def reports_outage(self) -> bool:
        """Whether the message said that clients are not served."""
        return self.outage_began_at is not None

    @property
    def reports_total_outage(self) -> bool:
        """Whether the message said that the service is down as a whole."""
        return self.reports_outage and not self.partial_outage_id
