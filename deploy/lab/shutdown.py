"""Have systemd kill the lab when this computer shuts down.

The lab's cgroups belong to no unit. Without this, systemd finds their processes only at the very
end of the shutdown, and then waits up to 90 seconds for them.
"""

from contextlib import suppress

from deploy import PROJECT_NAME, CommandError
from deploy.lab.process import find_parent_cgroup, run_checked

SHUTDOWN_UNIT = f"{PROJECT_NAME}-lab.service"


def start_shutdown_unit() -> None:
    """Start a transient unit that kills all processes of the lab when it is stopped."""
    kill_command = f"/bin/sh -c 'echo 1 > {find_parent_cgroup()}/cgroup.kill'"
    options = [f"--unit={SHUTDOWN_UNIT}", "--collect", "--remain-after-exit"]
    with suppress(CommandError):  # The unit may exist, and the lab also works without systemd.
        run_checked(["systemd-run", *options, f"--property=ExecStop=-{kill_command}", "true"])


def stop_shutdown_unit() -> None:
    """Remove the unit, if it exists."""
    with suppress(CommandError):
        run_checked(["systemctl", "stop", SHUTDOWN_UNIT])
