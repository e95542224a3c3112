"""Warns if the running Apache could not start again, which an update would soon make it do.

The usual cause is a site whose log or certificate is on the shared disk, which a passive node does
not have. Apache also serves the node's votes, so such a restart can cost the cluster its quorum.
"""

from collections.abc import Iterator

from agent.features.periodic_check import PeriodicCheck
from agent.rules.effects import CycleResult
from agent.update.install_agent import find_apache_config_error
from agent.util.node_warning import NodeWarning


class ApacheRestartFeature(PeriodicCheck):
    """Tests Apache's configuration."""

    def is_due(self, result: CycleResult) -> bool:
        """Return whether a test is due, and Apache is running.

        Apache runs if a peer has read this node's page. Otherwise apache2ctl might create its
        runtime directories, which the agent's sandbox does not allow.
        """
        return bool(result.view.markers) and super().is_due(result)

    def find_warnings(self) -> Iterator[NodeWarning]:
        """Yield a warning if Apache's configuration test fails."""
        if error := find_apache_config_error(self.settings):
            yield NodeWarning(
                "apache_cannot_restart",
                f"Apache would fail to restart, and the node would then be unable to vote: {error}",
                "correct the configuration before Apache or the node restarts",
            )
