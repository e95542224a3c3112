"""Warns of a cron job that an installation has left running on every node."""

from collections.abc import Iterator

from agent.features.periodic_check import PeriodicCheck
from agent.util.node_warning import PUBLISH_COMMAND, NodeWarning
from agent.version.install.cron_jobs import advise_on_cron_job, list_warned_cron_files


class CronOnEveryNodeFeature(PeriodicCheck):
    """Reports the jobs that agent/version/install/cron_watch.py has found, but could not refuse."""

    def find_warnings(self) -> Iterator[NodeWarning]:
        """Yield a warning for each cron file that still has such a job."""
        for name in list_warned_cron_files(self.paths):
            yield NodeWarning(
                "cron_job_on_every_node",
                f"a cron job in {name} runs on passive nodes too",
                f"{advise_on_cron_job(self.paths, name)}. Then run {PUBLISH_COMMAND}, and delete"
                " the old job on each node if it is still there",
            )
