"""Makes sure that cron on this node can run the jobs that cron.py has converted."""

import contextlib
import pwd
import re
from collections.abc import Iterable
from pathlib import Path

from agent.util.programs import ProgramError, run_program
from agent.version.install.cron import CRON_LAUNCHER_PATH, make_cron_refusal
from agent.version.install.units import UNIT_DIR

CRON_UNIT = "cron.service"


def validate_cron_users(converted_files: Iterable[bytes]) -> None:
    """Raise `RefusalError` if the user of a job does not exist."""
    for content in converted_files:
        for user in re.findall(rf" root exec {CRON_LAUNCHER_PATH} '?([^\s']+)".encode(), content):
            try:
                pwd.getpwnam(user.decode())
            except KeyError:
                raise make_cron_refusal(
                    f"the user {user.decode()} of a cron job does not exist; correct the name"
                    " before the job's command, or create the user in a setup script"
                ) from None


def start_cron() -> None:
    """Run cron on this node, unless it is a unit of the service. Raises `RefusalError`."""
    if Path(UNIT_DIR, "active.target.wants", CRON_UNIT).is_symlink():
        return
    with contextlib.suppress(ProgramError):
        run_program("systemctl", "enable", "--now", CRON_UNIT)
        # A unit that an earlier version had in `units` is skipped without an error.
        run_program("systemctl", "is-active", "--quiet", CRON_UNIT)
        return
    raise make_cron_refusal(
        "cron does not start on a passive node, as when an earlier version had it in `units`; add"
        " cron to `units`, which also limits the node's other cron jobs to the active node"
    )
