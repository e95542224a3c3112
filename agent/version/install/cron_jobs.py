"""Lists the cron jobs that run on every node, and says how to run one on the active node only."""

import contextlib
import os
import re
from pathlib import Path

from agent.util.files import read_optional_text
from agent.util.paths import Paths
from agent.version.install.description import DESCRIPTION_NAME

CRON_REFUSAL_PREFIX = "the installation added a cron job to "
"""setup.py begins its message in `setup.failed` with this text, so it must not change."""

ACTIVE_NODE_GUARD = "systemctl is-active --quiet active.target || exit 0;"
"""Unlike `&&`, this also guards a job that has several commands."""
EVERY_NODE_COMMENT = "# on every node"
SYSTEM_CRONTABS = ("/etc/crontab", "/etc/anacrontab")
CRONTAB_SPOOL = "/var/spool/cron/crontabs"
CRON_SCRIPT_DIRS = ("/etc/cron.hourly", "/etc/cron.daily", "/etc/cron.weekly", "/etc/cron.monthly")
MAX_CRON_FILE_BYTES = 1 << 20

ACCEPTED_JOB_PATTERN = re.compile(
    r"active\.target|systemctl\b.* is-active"  # The job has a guard.
    r"|/active-passive/run-cron-job"  # agent/version/install/cron.py has converted it from `files`.
    r"|/run/systemd/system"  # It yields to a timer.
    r"|\brun-parts\b.* /etc/cron\.(hourly|daily|weekly|monthly|yearly)(?![\w.-])"  # It is Debian's.
    r"|/var/lib/waagent/|/opt/(microsoft|omi)/"  # It belongs to one of Azure's extensions.
)
CRONTAB_LINE_PATTERN = re.compile(r"\s*(?:@\w+|[-*\d]\S*(?:\s+\S+){4})\s+(\S.*)")
ANACRONTAB_LINE_PATTERN = re.compile(r"\s*[@\d]\S*\s+\S+\s+(\S.*)")


def read_cron_file(paths: Paths, name: str) -> str:
    """Return the text of a cron file in any encoding, or "" if it is not a readable file."""
    path = Path(paths.root, name[1:])
    if path.is_file():
        with contextlib.suppress(OSError), path.open("rb") as file:
            return file.read(MAX_CRON_FILE_BYTES).decode(errors="surrogateescape")
    return ""


def is_cron_script(name: str) -> bool:
    """Return whether cron runs a file as a program, instead of reading jobs from its lines."""
    return name.rpartition("/")[0] in CRON_SCRIPT_DIRS


def find_unguarded_command(name: str, line: str) -> str | None:
    """Return what follows the schedule in a line of a crontab, unless that job is accepted."""
    pattern = ANACRONTAB_LINE_PATTERN if name == "/etc/anacrontab" else CRONTAB_LINE_PATTERN
    job = pattern.fullmatch(line)
    if not job or EVERY_NODE_COMMENT in line or ACCEPTED_JOB_PATTERN.search(line):
        return None
    return " ".join(job[1].split())


def list_unguarded_commands(paths: Paths, name: str) -> list[str]:
    """Return the jobs of a cron file that have neither a guard nor `EVERY_NODE_COMMENT`.

    A job is known by its command, so a new schedule makes no new job. A script is one job.
    """
    text = read_cron_file(paths, name)
    if not is_cron_script(name):
        return [job for line in text.split("\n") if (job := find_unguarded_command(name, line))]
    code = re.sub(r"(?m)^\s*#.*", "", text)
    is_run = code.strip() and os.access(Path(paths.root, name[1:]), os.X_OK)
    is_accepted = EVERY_NODE_COMMENT in text or ACCEPTED_JOB_PATTERN.search(code)
    return [name] if is_run and not is_accepted else []


def list_unguarded_jobs(paths: Paths) -> dict[str, list[str]]:
    """Return the unguarded jobs of each cron file that has any, by the file's absolute path."""
    names = [*SYSTEM_CRONTABS]
    for directory in ("/etc/cron.d", *CRON_SCRIPT_DIRS, CRONTAB_SPOOL):
        # cron ignores other names, such as that of a backup. Only a user's name may have a dot.
        valid_name = r"(?!tmp\.)\w[\w.@$-]*" if directory == CRONTAB_SPOOL else r"[\w-]+"
        for path in sorted(Path(paths.root, directory[1:]).glob("*")):
            if re.fullmatch(valid_name, path.name, re.ASCII):
                names.append(f"{directory}/{path.name}")
    return {name: jobs for name in names if (jobs := list_unguarded_commands(paths, name))}


def does_cron_run_on_passive_nodes(paths: Paths) -> bool:
    """Return whether cron is installed, and is not itself a unit of the service."""
    is_unit = (paths.agent_unit.parent / "active.target.wants/cron.service").is_symlink()
    return Path(paths.root, "usr/sbin/cron").exists() and not is_unit


def list_warned_cron_files(paths: Paths) -> list[str]:
    """Return the files in which an installation has left a job that runs on every node."""
    names = (read_optional_text(paths.warned_cron_files) or "").split()
    if not names or not does_cron_run_on_passive_nodes(paths):
        return []
    return [name for name in names if list_unguarded_commands(paths, name)]


def advise_on_cron_job(paths: Paths, name: str) -> str:
    """Return how to run a job of a cron file on the active node only, or on every node."""
    directory, _, base = name.rpartition("/")
    everywhere = f'If every node must run it, end its command with "{EVERY_NODE_COMMENT}"'
    if DESCRIPTION_NAME not in (read_optional_text(paths.setup_checksums) or "").split():
        if is_cron_script(name):
            return f'make "{ACTIVE_NODE_GUARD[:-1]}" its first command. {everywhere}'
        return f'begin its command with "{ACTIVE_NODE_GUARD}". {everywhere}'
    detail = ""
    if directory == CRONTAB_SPOOL:
        name, detail = "/etc/cron.d/service-jobs", f', with "{base}" before its command'
    elif name in SYSTEM_CRONTABS:
        name = "/etc/cron.d/service-jobs"
    return (
        f"move the job from your setup script into the file jobs.cron{detail}, and add"
        f' "{name}" = "jobs.cron" to the table files in [service]. {everywhere}'
    )
