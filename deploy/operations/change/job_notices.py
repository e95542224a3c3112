"""Tell the operator which running jobs delay a planned move of the active role."""

from agent.config.release import Release
from agent.util.clocks import format_utc
from deploy.status.explaining.hints import format_name_list
from deploy.status.judging.cluster_view import ClusterView


def describe_job_wait(view: ClusterView, release: Release) -> str | None:
    """Return a message that names the active node's running jobs, or None if it reports none."""
    jobs = [job for node in view.nodes if node.node == view.active for job in node.running_jobs]
    if not jobs:
        return None
    message = (
        f"{view.active} hands over the active role only after {format_name_list(jobs)}"
        f" {'has' if len(jobs) == 1 else 'have'} finished, or after waiting for one hour."
        " The request remains in effect after this command exits."
    )
    if release.preferred and release.preferred.node != view.active:
        message += (
            f" The switchover expires at {format_utc(release.preferred.until)}."
            " If the job may run longer, repeat the switchover with `--for 2h`."
        )
    return message
