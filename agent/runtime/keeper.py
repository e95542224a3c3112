"""The end of a lease: by the keeper, a process of its own for each tenure, or by this agent."""

import logging
import os
import time

from agent.service.query import refresh_service_status
from agent.service.records import known_units
from agent.service.status import INACTIVE_STATES, ServiceState
from agent.service.systemd import STOP_UNIT
from agent.update.embedded_files import EMBEDDED_FILES
from agent.util.clocks import read_boot_clock, read_raw_clock
from agent.util.files import read_optional_text, remove_path, write_atomic
from agent.util.paths import Paths
from agent.util.systemctl import SYSTEMD_COMMAND_TIMEOUT_SECONDS, run_systemd_command

KEEPER_UNIT_PROPERTIES = (
    *("DefaultDependencies=no", "IgnoreOnIsolate=yes"),  # a shutdown stops it last
    "RefuseManualStop=yes",  # nor does needrestart after an upgrade
    *("Nice=-20", "OOMScoreAdjust=-1000", "TimeoutStopSec=90"),
)
KILL_LATENCY_SECONDS = 0.5  # so much later a process that is killed is gone


def write_lease_deadlines(
    paths: Paths, term: int, until_seconds: float, kill_seconds: float
) -> None:
    """Set when the keeper removes the probe and stops the service, and when that is killed."""
    # The boot clock first: if this run pauses in between, the time is too early, not too late.
    moment = read_boot_clock() + until_seconds - read_raw_clock()
    remove_at, kill_at = (
        int(at * 100) for at in (moment, moment + kill_seconds - KILL_LATENCY_SECONDS)
    )
    write_atomic(paths.lease, f"{term} {remove_at} {kill_at}\n")


def has_keeper_started(paths: Paths, term: int) -> bool:
    """Whether the keeper of this tenure has started. Raises `OSError` if it has died since."""
    keeper_term, _, process = (read_optional_text(paths.keeper) or "").strip().partition(" ")
    if keeper_term != str(term) or not process:
        return False
    try:
        os.kill(int(process), 0)  # only a question; /proc may hide other processes (hidepid)
    except OSError:
        demote_node(paths)
        raise OSError("the keeper of its lease has died") from None
    return True


def ensure_keeper(paths: Paths, term: int) -> None:
    """Return once this tenure has its keeper. Raises `OSError`: it gets no second one."""
    if has_keeper_started(paths, term):
        return
    script = paths.runtime_dir / "keeper.sh"
    write_atomic(script, EMBEDDED_FILES["stop.sh"])  # in memory: it waits for no disk
    command = "/bin/sh", str(script), str(term), str(paths.document_root)
    # Again after its end: if it was killed, that ends the tenure.
    words = [
        f"--property={each}"
        for each in (*KEEPER_UNIT_PROPERTIES, f"ExecStopPost={' '.join(command)}")
    ]
    words += [f"--unit=keeper-{term}", f"--description=Cluster: ends the lease of term {term}"]
    run_systemd_command(
        "systemd-run", "--quiet", "--collect", "--service-type=exec", *words, *command
    )
    deadline = time.monotonic() + SYSTEMD_COMMAND_TIMEOUT_SECONDS
    while not has_keeper_started(paths, term):
        if time.monotonic() > deadline:
            raise OSError("the keeper of its lease does not begin")
        time.sleep(0.005)


def is_lease_valid(paths: Paths) -> bool:
    """Whether Apache may serve the probe now."""
    now = time.strftime("%Y%m%d%H%M%S", time.gmtime(time.time()))
    return (read_optional_text(paths.lease_until) or "") > now


def demote_node(paths: Paths) -> bool:
    """Make Apache refuse the probe, stop the service, then remove the probe. False if that fails.

    The disk is last, because a backup may have frozen it.
    """
    try:
        write_atomic(paths.lease_until, "0")
        # Even if all units have ended: this also kills the processes that they left behind.
        is_down = (*INACTIVE_STATES, ServiceState.STOPPING)
        if (
            paths.start_allowed_flag.exists()
            or refresh_service_status(paths, known_units(paths)).state not in is_down
        ):
            run_systemd_command("systemctl", "start", "--no-block", STOP_UNIT)
            logging.warning("Stopping what runs with the role")
    except OSError as error:
        logging.error("%s", error)
    for path in (paths.probe, paths.staged_probe):
        try:
            if remove_path(path) and path == paths.probe:
                logging.info("Removing %s", path)
        except OSError as error:
            logging.error("Can't remove %s: %s", path, error.strerror)
    return not os.path.lexists(paths.probe)
