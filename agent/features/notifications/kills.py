"""Tell the webhook only once in each outage that a unit was killed on this node.

While the service fails everywhere, the nodes take turns, and each turn may end with the same kill.
"""

from typing import Annotated, NamedTuple

from agent.reporting.outages import OutageTracker
from agent.util.node_warning import NodeWarning


class ReportedKills(NamedTuple):
    """What the webhook knows of the units that this node has killed."""

    # The message of the last warning that was sent, or was skipped as a repetition.
    last_message: Annotated[str, "message"] = ""
    units: Annotated[tuple[str, ...], "units"] = ()  # These were reported in the current outage.


def forget_kills_after_outage(reported: ReportedKills, tracker: OutageTracker) -> ReportedKills:
    """Forget the reported units once clients are served, so that their next kill is sent."""
    if tracker.outage is None and tracker.up_since is not None:
        return reported._replace(units=())
    return reported


def add_reported_kill(reported: ReportedKills, kill: NodeWarning) -> ReportedKills:
    """Return what the webhook knows after the warning about a kill."""
    if kill.message == reported.last_message:
        return reported  # The warning outlasts its outage, and does not count for the next one.
    return ReportedKills(kill.message, tuple(sorted({*reported.units, *kill.units})))


def describe_unreported_kill(reported: ReportedKills, kill: NodeWarning) -> NodeWarning | None:
    """Return the part of the warning about a kill that is new to the webhook, or None."""
    if kill.message == reported.last_message:
        return None
    new_units = tuple(unit for unit in kill.units if unit not in reported.units)
    if new_units == kill.units:
        return kill
    if not new_units:
        return None
    message = f"{', '.join(new_units)} had to be killed too, and may have lost data"
    return kill._replace(message=message)
