"""Start the keeper, set its deadlines, and demote the node.

The keeper is a separate process, started once per active term. It removes the probe and stops the
service when the lease expires, even if the agent hangs or has crashed.
"""

import logging
import os
import re
import time

from agent.service.query import refresh_service_status
from agent.service.records import known_units
from agent.service.service_status import INACTIVE_STATES, ServiceState
from agent.service.systemd import STOP_UNIT
from agent.update.embedded_files import EMBEDDED_FILES
from agent.util.clocks import read_boot_clock, read_raw_clock
from agent.util.files import read_optional_text, remove_path, try_write_atomic, write_atomic
from agent.util.paths import Paths
from agent.util.systemctl import SYSTEMD_COMMAND_TIMEOUT_SECONDS, run_systemd_command

KEEPER_UNIT_PROPERTIES = (
    "DefaultDependencies=no",  # A shutdown must stop the keeper last.
    "IgnoreOnIsolate=yes",
    "RefuseManualStop=yes",  # needrestart must not restart it after an upgrade.
    "Nice=-20",
    "OOMScoreAdjust=-1000",
    "TimeoutStopSec=90",
)
KILL_LATENCY_SECONDS = 0.5  # A killed process may take this long to disappear.
APACHE_TIME_FORMAT = "%Y%m%d%H%M%S"  # Apache compares the lease's end with its clock in this form.


def write_lease_deadlines(
    paths: Paths, term: int, until_seconds: float, kill_seconds: float
) -> None:
    """Write the times at which the keeper process must stop the service, and then kill it.

    The keeper enforces the lease even if the agent hangs. `until_seconds` is on the raw monotonic
    clock, and the service must be gone `kill_seconds` later. The keeper reads /proc/uptime, so the
    file holds hundredths of a second since boot.
    """
    # The boot clock is read first, so that a pause between the readings makes the deadline earlier.
    stop_at = read_boot_clock() + until_seconds - read_raw_clock()
    kill_at = stop_at + kill_seconds - KILL_LATENCY_SECONDS
    write_atomic(paths.lease, f"{term} {int(stop_at * 100)} {int(kill_at * 100)}\n")


def record_planned_stop(paths: Paths, term: int, stop_seconds: float) -> None:
    """Tell stop.sh that a term ends in a planned move, and how long the service may take to stop.

    A failure to write must not prevent the demotion, which then has the usual limit.
    """
    try_write_atomic(paths.planned_stop, f"{term} {stop_seconds:g}\n")


def read_planned_stop_seconds(paths: Paths, term: int) -> int | None:
    """Return the service's time to stop if a term ends in a planned move, or else None."""
    text = read_optional_text(paths.planned_stop) or ""
    match = re.fullmatch(rf"{term} ([0-9]{{1,2}})\n", text)
    return int(match[1]) if match else None


def is_process_running(pid: str) -> bool:
    """Return whether a text is the ID of an existing process."""
    if not re.fullmatch("[1-9][0-9]{0,8}", pid):
        return False
    try:
        # Signal 0 only tests that the process exists. /proc may hide it (hidepid).
        os.kill(int(pid), 0)
    except OSError:
        return False
    return True


def read_keeper_pid(paths: Paths, term: int) -> str:
    """Return the process ID of this term's keeper, or "" if that has not started."""
    # The keeper writes "TERM PID" to this file when it starts.
    keeper_term, _, pid = (read_optional_text(paths.keeper) or "").strip().partition(" ")
    return pid if keeper_term == str(term) else ""


def is_keeper_stopping(paths: Paths, term: int) -> bool:
    """Return whether this term's keeper has fenced the node, and is still stopping the service."""
    return paths.stopping_flag.exists() and is_process_running(read_keeper_pid(paths, term))


def has_keeper_started(paths: Paths, term: int) -> bool:
    """Return whether the keeper, the process that enforces this term's lease, has started.

    If it has started and died since, demote the node and raise `OSError`.
    """
    pid = read_keeper_pid(paths, term)
    if not pid:
        return False
    if not is_process_running(pid):
        demote_node(paths)
        raise OSError("the fencing process that enforces the lease has died")
    return True


def ensure_keeper(paths: Paths, term: int) -> None:
    """Start the keeper, the process that enforces this term's lease, unless it is running.

    A term is one spell as the active node, and the lease is the time until which it may last. The
    keeper runs as a transient systemd unit, and demotes the node when the lease expires, even if
    the agent hangs. Raises `OSError` if it does not start or has died. A term never gets a second
    keeper.
    """
    if has_keeper_started(paths, term):
        return
    # /run is in memory, so the keeper never waits for a disk to read its script.
    script = paths.runtime_dir / "keeper.sh"
    write_atomic(script, EMBEDDED_FILES["stop.sh"])
    command = ("/bin/sh", str(script), str(term), str(paths.document_root))
    # ExecStopPost runs the script again, which ends the term if the keeper was killed.
    properties = (*KEEPER_UNIT_PROPERTIES, f"ExecStopPost={' '.join(command)}")
    run_systemd_command(
        "systemd-run",
        "--quiet",
        "--collect",
        "--service-type=exec",
        *(f"--property={setting}" for setting in properties),
        f"--unit=keeper-{term}",
        f"--description=Cluster: demote the node when its lease expires (term {term})",
        *command,
    )
    deadline = time.monotonic() + SYSTEMD_COMMAND_TIMEOUT_SECONDS
    while not has_keeper_started(paths, term):
        if time.monotonic() > deadline:
            raise OSError("systemd did not start the fencing process that enforces the lease")
        time.sleep(0.005)


def write_probe_expiry(paths: Paths, expires_at: float) -> None:
    """Write the Unix time from which Apache fails the load balancer's health probe."""
    write_atomic(paths.lease_until, time.strftime(APACHE_TIME_FORMAT, time.gmtime(expires_at)))


def is_lease_revoked(paths: Paths) -> bool:
    """Return whether a demotion has replaced the deadline of this node's lease with "0"."""
    return (read_optional_text(paths.lease_until) or "").strip() == "0"


def is_lease_valid(paths: Paths) -> bool:
    """Return whether the lease deadline that Apache checks before serving the probe is ahead."""
    now = time.strftime(APACHE_TIME_FORMAT, time.gmtime(time.time()))
    return (read_optional_text(paths.lease_until) or "") > now


def demote_node(paths: Paths) -> bool:
    """Make this node passive, and return whether the load balancer's probe page is gone.

    Apache is told to refuse the probe first, and then the service is stopped. The probe file is
    removed last, because a backup may have frozen the disk that it is on.
    """
    try:
        paths.runtime_dir.mkdir(exist_ok=True)  # Somebody may have removed it.
        # Apache serves the probe only until the time in this file.
        write_atomic(paths.lease_until, "0")
        down_states = (*INACTIVE_STATES, ServiceState.STOPPING)
        # If units were allowed to start, stop them even if they have all exited. That also kills
        # any processes that they left behind.
        if (
            paths.start_allowed_flag.exists()
            or refresh_service_status(paths, known_units(paths)).state not in down_states
        ):
            run_systemd_command("systemctl", "start", "--no-block", STOP_UNIT)
            logging.warning("Stopping the service, which may run only on the active node")
    except OSError as error:
        logging.error("Could not revoke the lease or stop the service: %s", error)
    finally:
        remove_probe(paths)
    return not os.path.lexists(paths.probe)


def remove_probe(paths: Paths) -> None:
    """Delete the probe page, and the staged copy that waits to be renamed once the service runs."""
    for path in (paths.probe, paths.staged_probe):
        try:
            if remove_path(path) and path == paths.probe:
                logging.info("Removing %s", path)
        except OSError as error:
            logging.error("Could not remove %s: %s", path, error.strerror)
