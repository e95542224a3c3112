"""Warns that the installer would have refused this node's version, if it had not been proven."""

from collections.abc import Iterator

from agent.features.periodic_check import PeriodicCheck
from agent.util.files import read_optional_text
from agent.util.node_warning import PUBLISH_COMMAND, NodeWarning
from agent.version.install.proven_version import WAIVED_REFUSALS_PATH


class WaivedRefusalsFeature(PeriodicCheck):
    """Reports what agent/version/install/proven_version.py has recorded."""

    def find_warnings(self) -> Iterator[NodeWarning]:
        """Yield a warning for each refusal."""
        refusals = read_optional_text(self.paths.config_dir / WAIVED_REFUSALS_PATH) or ""
        for refusal in refusals.splitlines():
            yield NodeWarning(
                "version_would_be_refused",
                f"the next version of the service would be refused, because {refusal}",
                f"correct the project, and run {PUBLISH_COMMAND}",
            )
