"""Ranks for the active role. Each node states its own, and the lowest candidate gets the votes."""

from enum import IntEnum
from typing import Annotated, NamedTuple

from agent.util.json_codec import json_array

LAST_TURN = 10**11  # This is above any term, and below the largest number that agents accept.
"""The `last_active_term` of a node that would hold the role without serving."""


class Tier(IntEnum):
    """The first and most significant part of a rank. The numbers are sent in markers."""

    PREFERRED = 0  # The operator prefers this node for now.
    STICKY = 1  # The node is active, and the role should stay where it is.
    NORMAL = 2
    LAST_RESORT_ACTIVE = 3  # The node is active, but should serve only if no other node can.
    LAST_RESORT = 4  # The same for a passive node.
    UNFIT_ACTIVE = 5  # The node is active, but cannot or must not serve.
    UNFIT = 6  # The same for a passive node, which does not ask for votes.


@json_array
class Rank(NamedTuple):
    """A node's own claim to the role. The lowest wins, and names break ties."""

    tier: Annotated[int, "tier"]  # A `Tier`, or a number that only a newer agent knows.
    # This is 0 except in `LAST_RESORT`, where it makes failing nodes take turns.
    last_active_term: Annotated[int, "turn"]
    priority: Annotated[int, "place"]  # The node's index in the operator's order.
