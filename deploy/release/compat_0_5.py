"""Warn of a release that version 0.5.0 of the command cannot read."""

from agent.config.release import Release
from deploy.release.edit import has_service_config


def format_old_tool_warning(before: Release | None, after: Release) -> str:
    """Return a warning if `after` is the first release that version 0.5.0 cannot read, else ""."""
    if before is None or has_service_config(before) or not has_service_config(after):
        return ""
    return (
        "warning: version 0.5.0 of the active-passive command cannot read this release, and will"
        " no longer be able to change the cluster. Update every installation of the command,"
        " including those in CI pipelines."
    )
