"""Read how the last run of the version's setup script has ended."""

import re

from agent.config.installed_secrets import SECRET_NAMES_FILE, SECRETS_FAILURE_PREFIX
from agent.service.records import is_setup_unfinished
from agent.util.files import read_optional_text
from agent.util.paths import Paths
from agent.util.reason import Reason
from agent.version.install.cron_jobs import CRON_REFUSAL_PREFIX
from agent.version.install.description import EXIT_EXPLAINED, INSTALLER_NAME, PROBLEM_FILE_NAME

MAX_PROBLEM_CHARS = 300


def find_setup_problem(paths: Paths) -> Reason | None:
    """Return why setup.py has not finished installing the version, or None if all is well.

    If the setup failed, the reason's field `file` names the file that caused it.
    """
    if not is_setup_unfinished(paths):
        return None
    reason = (read_optional_text(paths.config_dir / "setup.failed") or "").strip()
    if reason.startswith(SECRETS_FAILURE_PREFIX):
        return Reason("setup_failed", reason, file=SECRET_NAMES_FILE)
    if reason.startswith(CRON_REFUSAL_PREFIX):
        return Reason("setup_failed", reason, cause=Reason("cron_job_refused", reason))
    # Old versions of setup.sh wrote program output to this file, and that may contain secrets. The
    # reason is published, so accept only the known format.
    failure = re.fullmatch(r"(?:fetching )?([\w.@+~-]+) failed \(exit code (\d+)\)", reason)
    if not failure:
        return Reason("setup_unfinished", "the setup script has not succeeded yet")
    if failure.groups() == (INSTALLER_NAME, str(EXIT_EXPLAINED)):
        # The installer of `[service]` words its own explanation, and never quotes a program.
        problem = read_optional_text(paths.config_dir / PROBLEM_FILE_NAME) or reason
        reason = " ".join(problem.split())[:MAX_PROBLEM_CHARS]
        cause = Reason("installer_failed", reason)
        return Reason("setup_failed", reason, file=INSTALLER_NAME, cause=cause)
    if failure[2] in ("3", "7"):  # `systemctl is-active` and `curl` exit so if a service is down.
        reason += "; the script must not expect the service to run, as it is off on passive nodes"
    return Reason("setup_failed", reason, file=failure[1])
