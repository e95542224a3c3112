"""Warn of a release that agents up to 0.3.0 reject, because it changes their timing."""

from agent.config.release import Release
from deploy.cluster.settings import SETTINGS_FILE
from deploy.release.edit import AGENT_FILE_NAME
from deploy.release.publish import ReleaseSite


def format_timing_warning(site: ReleaseSite, previous: Release | None, release: Release) -> str:
    """Return a warning if the release may change the timing of such an agent, or else ""."""
    if previous:
        if previous.settings.base_timing == release.settings.base_timing:
            return ""
        return (
            "warning: agents older than 0.4.0 reject a release that changes the timing settings."
            " If a node runs such an agent, first update it by publishing without the timing"
            " changes."
        )
    period_seconds, look_seconds, _ = release.settings.base_timing
    if (
        look_seconds == period_seconds
        or f"bootstrap/{AGENT_FILE_NAME}" not in site.list_checksums()
    ):
        return ""
    return (
        f"warning: {site.location} contains a {AGENT_FILE_NAME} but no release, so the nodes may"
        " run an old agent. Old agents reject a release that changes their timing. If your nodes"
        f" were installed without the look_seconds setting, set look_seconds = {period_seconds:g}"
        f" in {SETTINGS_FILE} and publish again."
    )
