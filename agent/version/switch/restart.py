"""Restarts the units that are not kept running, so that none of them sees files of two versions.

The files change only while a *gate* is closed. That is a unit which keeps starting, and which the
other units are ordered after. So systemd queues every start, also one by a socket or a timer.
"""

import time
from collections.abc import Collection, Iterable

from agent.service.failures import count_crashes, read_check_failure
from agent.service.membership import describe_units
from agent.service.systemd import (
    SERVICE_CHECK_UNIT,
)
from agent.util.files import read_optional_text, write_atomic
from agent.util.paths import Paths
from agent.util.programs import ProgramError, run_program
from agent.version.switch.unit_plan import RestartPlan

GATE_UNIT = "switch-gate.service"
"""generator.sh and the cron launcher order the units after it whose names are not known yet."""
GATE_TEXT = """\
[Unit]
Description=Cluster: hold back starts while the files change
DefaultDependencies=no
StartLimitIntervalSec=0
Before={gated}

[Service]
Type=oneshot
ExecStart=sleep infinity
SuccessExitStatus=TERM
"""
ALONE = "--job-mode=ignore-requirements"
"""systemd still obeys the order, but does not pass the request on to a kept unit or a socket."""


def run_systemctl(*arguments: str, units: Collection[str]) -> None:
    """Send a request for units, if there are any. One may have vanished, so only log a failure."""
    try:
        if units:
            run_program("systemctl", *arguments, "--", *units, capture_stderr=True)
    except ProgramError as error:
        print(error.stderr.strip(), flush=True)


def query_live_units(names: Collection[str]) -> dict[str, str]:
    """Return the substate of each unit that is not down. `systemctl show` would be much slower."""
    if not names:
        return {}
    states = "--state=active,activating,deactivating,reloading"
    query = ("systemctl", "list-units", "--plain", "--no-legend", "--full", states, "--", *names)
    rows = map(str.split, run_program(*query, capture_stdout=True).splitlines())
    return {name: state for name, _, _, state, *_ in rows}


def list_busy_units(names: Collection[str]) -> list[str]:
    """Return those of the units that are neither down nor waiting for a restart."""
    states = query_live_units(names)
    return [name for name in states if not states[name].startswith("auto-restart")]


def close_gate(paths: Paths, gated: Iterable[str]) -> None:
    """Make systemd queue every start of the units, unless it does so already. Raises `OSError`."""
    if list_busy_units([GATE_UNIT]):
        return
    # The gate has a unit file, because systemd-run refuses the name of a stopped unit for as long
    # as a connection or a cron job is ordered after that unit.
    file = paths.runtime_units_dir / GATE_UNIT
    text = GATE_TEXT.format(gated=" ".join(gated))
    if read_optional_text(file) != text:
        write_atomic(file, text)
    query = ("systemctl", "show", "--property=NeedDaemonReload", "--", GATE_UNIT)
    if "NeedDaemonReload=yes" in run_program(*query, capture_stdout=True):
        run_program("systemctl", "daemon-reload")
    run_program("systemctl", "start", "--no-block", GATE_UNIT)


def open_gate() -> None:
    """Let the queued starts proceed."""
    if list_busy_units([GATE_UNIT]):
        run_program("systemctl", "stop", GATE_UNIT)


def find_lost_unit(kept: Collection[str]) -> str | None:
    """Return a kept server that no longer runs, or None."""
    return min(set(kept).difference(query_live_units(kept)), default=None)


class StartJudge:
    """Tells whether the restarted units have started, and whether they still can."""

    def __init__(self, paths: Paths, plan: RestartPlan, silence_seconds: float) -> None:
        self.paths = paths
        self.plan = plan
        # A server may need long until it answers, although systemd has long called it started.
        self.check_limit_seconds = silence_seconds + 2 * max(0, plan.check_seconds)
        self.check_began_at: float | None = None
        self.problem = ""

    def has_started(self) -> bool:
        """Return whether the start is complete. If it has failed, `problem` says why."""
        result = self.inspect_units()
        # systemd describes one unit after another, so it may have shown an effect before its cause.
        return self.inspect_units() if self.problem else result

    def inspect_units(self) -> bool:
        """Ask systemd once, set `problem`, and return whether the start is complete."""
        units = describe_units([*self.plan.essential, *self.plan.sockets], ())
        self.problem = ""
        # One exit is tolerated, as by a worker whose server was not ready.
        for name, count in count_crashes(units, units.keys() & self.plan.essential).items():
            if count > 1 + min(self.plan.earlier_exits[name], 2):
                self.problem = f"{name} has exited {count} times while it started"
        waiting = {name for name, unit in units.items() if unit.is_transitioning}
        # A unit that has failed comes first, because it may have kept the others from starting.
        for name in sorted(units.keys() - waiting, key=lambda name: not units[name].is_failed):
            unit = units[name]
            may_be_down = unit.is_oneshot or unit.was_skipped or unit["TriggeredBy"]
            if unit.is_failed or (unit.is_inactive and not may_be_down):
                self.problem = self.problem or f"{name} failed or exited"
        if waiting == {SERVICE_CHECK_UNIT} and not self.problem:
            self.check_began_at = self.check_began_at or time.monotonic()
            if time.monotonic() - self.check_began_at > self.check_limit_seconds:
                self.problem = (
                    f"{read_check_failure(self.paths, units) or 'the check did not pass'} for"
                    f" {self.check_limit_seconds:.0f} s after the restart; if the build is sound"
                    " but slow to start, raise `silence_seconds`, or give its unit Type=notify"
                )
        return not waiting and not self.problem
