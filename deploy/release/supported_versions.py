"""Define the oldest version of the agent that this command understands and can replace."""

import re

OLDEST_SUPPORTED_VERSION = (0, 18, 0)
UPGRADE_NOTE = '"Upgrade from 0.17.1 or older" in CHANGELOG.md'
# These two texts have no final period.
UPGRADE_STEP = (
    "First publish with version 0.18.0 (commit dc0e7ac5), and wait until its rollout has succeeded"
    f" on all nodes. See {UPGRADE_NOTE}"
)
UNCHECKED_NODES_ADVICE = f"If a node has never run version 0.18.0 or later, see {UPGRADE_NOTE}"


def is_version_too_old(version: str) -> bool:
    """Return whether an agent is unsupported. The first agents give a hash as their version."""
    match = re.match(r"(\d+)\.(\d+)\.(\d+)", version)
    return not match or tuple(map(int, match.groups())) < OLDEST_SUPPORTED_VERSION
