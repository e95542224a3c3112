"""Guess which of root's files the service has written.

The owner of such a file proves nothing, because operators and system tools work as root too. So
this guess only ever leads to a warning.
"""

import re
from collections.abc import Collection
from typing import NamedTuple

from agent.data.activity import ServiceProcess, list_root_cgroups
from agent.data.local_disk import list_ancestors
from agent.data.profile import ServiceProfile, is_own_unit

OPERATOR_TREES = ("/etc/", "/root/")
"""Root's files in these trees are taken for the operator's."""
ROOT_DATA_PATTERN = re.compile(r"/var/(mail|www)/|/(?!(home|usr|var)/)")
"""Matches the paths at which the operating system and its operators rarely write as root."""


class RootGuess(NamedTuple):
    """Where a file of root is likely to be the service's. By default, that is nowhere."""

    mentioned_paths: frozenset[str] = frozenset()
    """The paths in the settings of a service that starts as root without being confined."""
    works_as_root: bool = False
    """The service also stays root, so it may write to places that it does not mention."""

    def matches(self, path: str) -> bool:
        """Return whether the service is likely to have written a file of root."""
        if path.startswith(OPERATOR_TREES):
            return False
        if self.works_as_root and ROOT_DATA_PATTERN.match(path):
            return True
        return not self.mentioned_paths.isdisjoint(list_ancestors(path))


def make_root_guess(
    profile: ServiceProfile, processes: Collection[ServiceProcess], *, has_started: bool
) -> RootGuess:
    """Return where the service may have written as root."""
    services = [unit for unit in profile.units if unit["Id"].endswith(".service")]
    confined = {unit["Id"] for unit in services if unit.get("ProtectSystem") == "strict"}
    root_units = [
        unit
        for unit in services
        if unit["Id"] not in confined and unit.get("User", "") in ("", "root", "nobody")
    ]
    # Most servers prepare their start as root, which must not put an operator's files on them.
    has_root_server = has_started and any(map(confined.isdisjoint, list_root_cgroups(processes)))
    # A job has no process most of the time. A package's server may give up root at once.
    has_root_jobs = "root" in profile.cron_users or any(map(is_own_unit, root_units))
    if not (root_units or has_root_server or has_root_jobs):
        return RootGuess()
    return RootGuess(profile.mentioned_paths, works_as_root=has_root_server or has_root_jobs)
