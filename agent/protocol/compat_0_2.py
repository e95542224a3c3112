"""The language of the first release (fa09a4c): what its nodes read in a marker, and what they say.

A node that was off for months runs that agent until it has taken a release. Until then it takes
part like any other node.
"""

from collections.abc import Mapping
from typing import Any

from agent.config.timing import MIN_READY_CYCLES
from agent.protocol.rank import Rank, Tier


def build_legacy_marker_fields(
    rank: Rank, good_looks: int, *, is_candidate: bool, is_yielding: bool
) -> dict[str, Any]:
    """The fields that those nodes read besides today's."""
    return {
        "candidate": is_candidate
        and not is_yielding,  # they ask only if no node ahead of them does
        "quorum_runs": good_looks if rank.tier <= Tier.NORMAL else 0,
        "unfit": "it could not serve" if rank.tier >= Tier.UNFIT_ACTIVE else "",
        "yields_to": None,
    }


def upgrade_legacy_marker_fields(fields: Mapping[str, Any], place: int) -> dict[str, Any]:
    """The fields of a marker, with the rank and the request that those nodes do not name."""
    if "rank" in fields:
        return dict(fields)
    active = bool(fields["active"])
    well = active or fields["quorum_runs"] >= MIN_READY_CYCLES
    unfit = Tier.UNFIT_ACTIVE if active else Tier.UNFIT
    tier = unfit if fields.get("unfit") else Tier.NORMAL if well else Tier.LAST_RESORT
    return {**fields, "asks": fields["candidate"], "rank": [tier.value, 0, place]}
