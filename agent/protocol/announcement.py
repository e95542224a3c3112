"""Define what the web hook was last told about the cluster, which nodes pass on in markers."""

from typing import Annotated, NamedTuple

from agent.util.json_codec import OMIT_IF_DEFAULT


class Announcement(NamedTuple):
    """The gist of the newest delivered message on who serves clients. No election rule reads it."""

    # The Unix time of the message, raised if necessary so that each one exceeds the one before.
    number: Annotated[int, "number"] = 0
    webhook_id: Annotated[str, "hook"] = ""
    node: Annotated[str, "node"] = ""  # The last node that was said to be active.
    term: Annotated[int, "term"] = 0  # The term of that node.
    # If the message reported an outage, this is the Unix time at which the outage began.
    outage_began_at: Annotated[int, "outage", OMIT_IF_DEFAULT] = 0
    # The version and the publication of the last rollout that was said to have failed.
    failed_rollout: Annotated[str, "failed", OMIT_IF_DEFAULT] = ""
