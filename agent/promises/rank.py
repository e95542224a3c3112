"""Ranks. Each node states its own, and of all that ask for votes, the lowest gets them."""

from typing import Annotated, NamedTuple

from agent.tools.json_codec import json_array


@json_array
class Rank(NamedTuple):
    """A node's own claim to the role. The lowest wins, and names break ties."""

    tier: Annotated[int, "tier"]
    # of nodes that are last: the term of its last tenure, so they try in turn
    turn: Annotated[int, "turn"]
    place: Annotated[int, "place"]  # in the operator's order


PREFERRED = 0  # by the operator, for now
STAYS = 1  # active, and the role should stay where it is
WELL = 2
LAST_ACTIVE = 3  # active, and should serve only if no other node can
LAST = 4  # the same, but passive
UNFIT_ACTIVE = 5  # active, and can't serve, or must not
UNFIT = 6  # the same, but passive: it does not ask for votes
