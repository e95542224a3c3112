"""Find the cron jobs that a failed upgrade from version 0.17.1 would run on a standby.

The upgrade enables cron, and converts the cron files. If its version fails the trial, the node gets
the files back as they were, but cron keeps running.
"""

from agent.installer.cron import (
    CRON_JOB_PATTERN,
    CRON_PATH_PATTERN,
    CRON_UNIT,
    NODE_JOB_PATTERN,
    SYSTEM_CRONTAB,
)
from deploy.release.version_changes import Version

GUARD = "systemctl is-active"
GUARD_STEP = (
    "If the upgrade failed on a node, the jobs in {paths} would run there while it is passive."
    " Before any other edit, begin the command of each job with this test:\n"
    "  systemctl is-active --quiet active.target &&\n"
    "A script in a directory such as /etc/cron.daily gets this as its second line instead:\n"
    "  systemctl is-active --quiet active.target || exit 0\n"
    "If a job must run on every node, install its file from a setup script, and not from `files`."
    " Publish that change with version 0.17.1, and with the option `--config cluster.toml`."
)


def has_unguarded_job(path: str, text: str) -> bool:
    """Return whether cron would run a job of a cron file on a passive node too."""
    lines = [line for line in map(str.strip, text.split("\n")) if line and line[0] != "#"]
    if path != SYSTEM_CRONTAB and not path.startswith("/etc/cron.d/"):
        return bool(lines) and not any(GUARD in line for line in lines)
    jobs = filter(CRON_JOB_PATTERN.fullmatch, lines)
    return any(GUARD not in job and not NODE_JOB_PATTERN.search(job) for job in jobs)


def list_cron_steps(version: Version) -> list[str]:
    """Return the paragraph on what to do before the upgrade of a version, if it needs one."""
    if "local_directories" in version.table or CRON_UNIT in version.table.get("units", ()):
        return []
    paths = [
        path
        for path, read in version.open_files_below("/etc").items()
        if CRON_PATH_PATTERN.fullmatch(path)
        and has_unguarded_job(path, (read() or b"").decode(errors="replace"))
    ]
    return [GUARD_STEP.format(paths=", ".join(paths))] if paths else []
