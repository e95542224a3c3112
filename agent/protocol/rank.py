"""Ranks. Each node states its own, and of all that ask for votes, the lowest gets them."""

from typing import Annotated, NamedTuple

from agent.util.json_codec import json_array


@json_array
class Rank(NamedTuple):
    """A node's own claim to the role. The lowest wins, and names break ties."""

    tier: Annotated[int, "tier"]
    # of nodes that are last: the term of its last tenure, so they try in turn
    last_active_term: Annotated[int, "turn"]
    priority: Annotated[int, "place"]  # in the operator's order


TIER_PREFERRED = 0  # by the operator, for now
TIER_STICKY = 1  # active, and the role should stay where it is
TIER_NORMAL = 2
TIER_LAST_RESORT_ACTIVE = 3  # active, and should serve only if no other node can
TIER_LAST_RESORT = 4  # the same, but passive
TIER_UNFIT_ACTIVE = 5  # active, and can't serve, or must not
TIER_UNFIT = 6  # the same, but passive: it does not ask for votes
