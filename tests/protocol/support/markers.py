"""Build markers for tests of single decisions."""

from tests.protocol.support.clusters import AGENT


def make_marker(name, **fields):
    """Return a marker from the named node to node1."""
    defaults = {
        "sender": name,
        "receiver": "node1",
        "incarnation_id": "",
        "request_ms": 1,
        "acked_ms": {},
    }
    defaults |= {
        "rank": AGENT.Rank(AGENT.Tier.NORMAL, 0, 0),
        "is_candidate": False,
        "is_active": False,
        "vote": None,
    }
    defaults |= {
        "in_vote_holdoff": False,
        "relinquished_ms": 0,
        "build": "",
        "installed_version": "",
        "enabled_units": ("web.service",),
    }
    return AGENT.Marker(**defaults | {"proven_version": "one"} | fields)
