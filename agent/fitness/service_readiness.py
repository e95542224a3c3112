"""Keeps a node passive until its service is installed and can only run while active."""

import contextlib
from collections.abc import Iterator, Mapping
from typing import Any

from agent.protocol.context import ClusterContext
from agent.rules.effects import CycleResult
from agent.runtime.feature import FitnessCheck
from agent.service.records import (
    START_GUARD_DROP_IN_NAME,
    GuardTest,
    find_unguarded_unit,
    has_start_guard,
    known_units,
    linked_units,
    list_pause_files,
)
from agent.service.service_status import ManagedUnit
from agent.service.systemd import show_units
from agent.util.background import BackgroundWorker
from agent.util.files import read_optional_text, write_atomic
from agent.util.paths import Paths
from agent.util.reason import Reason
from agent.util.systemctl import try_systemctl
from agent.version.rollout.setup_result import find_setup_problem


def has_written_or_loaded_guard(paths: Paths, unit_name: str) -> bool:
    """Return whether a unit has its start guard, even during a daemon-reload. Raises `OSError`.

    A reload deletes the guard's file for a moment, but systemd answers only after the reload.
    """
    if has_start_guard(paths, unit_name):
        return True
    units = show_units([unit_name]).values()
    return any(f"/{START_GUARD_DROP_IN_NAME}" in unit["DropInPaths"] for unit in units)


class ServiceReadinessFeature(FitnessCheck):
    """Marks this node as unfit for the active role while its service is not ready."""

    has_reloaded = False  # Whether this main loop pass has requested a daemon-reload.
    # Why a unit of the service could start on a passive node, or None if none could.
    unguarded_reason: Reason | None = None
    checked_units: frozenset[str] = frozenset()  # The units that the reason is about.

    def start_run(self) -> None:
        """Create the worker that runs `systemctl daemon-reload`."""
        self.reloader: BackgroundWorker[None] = self.create_worker()

    def find_readiness_problem(self, has_guard: GuardTest = has_start_guard) -> Reason | None:
        """Return why the service is not ready to run on this node, or None if it is.

        The setup script must have finished, and every unit of the service must be guarded, which
        means that it cannot start on a passive node.
        """
        service_units = self.node.context.service.units
        units = known_units(self.paths)
        # The check is repeated until it passes, because a reload of systemd may fix the problem.
        # Then only a new unit repeats it, because each reload deletes the guards for a moment.
        if self.unguarded_reason or not self.checked_units.issuperset(units):
            self.unguarded_reason = find_unguarded_unit(self.paths, units, has_guard)
        self.checked_units = frozenset(units)
        if problem := find_setup_problem(self.paths):
            return Reason("not_set_up", f"the service is not installed: {problem}", cause=problem)
        # The agent loads `service_units` once per main loop pass. If it found none, it cannot start
        # a unit that was enabled since then until the next pass.
        if service_units or not units:
            return self.unguarded_reason
        unit = units[0]
        message = f"{unit} was just added to the service, and the agent has not loaded it yet"
        return Reason("unit_is_new", message, unit=unit)

    def find_problems(self) -> Iterator[Reason]:
        """Yield why the service is not ready to run on this node, if it is not."""
        try:
            reason = self.find_readiness_problem(has_written_or_loaded_guard)
        except OSError as error:
            message = (
                "could not verify that the service is blocked from starting on a passive node"
                f" ({error}); repeat the check"
            )
            reason = Reason("service_unknown", message)
        if reason:
            yield reason

    def before_cycle(self, context: ClusterContext) -> ClusterContext:
        """Mark this node as unfit if its service is not ready."""
        reason = context.problems.unfit_reason or self.find_readiness_problem()
        return context._replace(problems=context.problems._replace(unfit_reason=reason))

    def after_cycle(self, result: CycleResult) -> Mapping[str, Any]:
        """Record which systemd units make up the service, and report any setup problem.

        The units that systemd reported in this election cycle, and those that an operator has
        stopped, are written to files in /etc/bootstrap so that they are known after a reboot. The
        result holds the `setup` entry of status.json.
        """
        service = result.view.observation.service
        # None means that systemd has not reported the units.
        if service.managed_units is not None:
            with contextlib.suppress(OSError):  # The next cycle tries again.
                self.save_managed_units(service.managed_units)
                self.save_manually_stopped_units(result)
        return {"setup": find_setup_problem(self.paths) or ""}

    def finish_run(self) -> bool:
        """Wait briefly for a pending daemon-reload, because the agent may be about to exit."""
        self.reloader.result(self.settings.timing.optional_wait_seconds)
        return True

    def save_managed_units(self, units: tuple[ManagedUnit, ...]) -> None:
        """Save the list of the service's units, and reload systemd if needed.

        The reload runs generator.sh. That script gives each listed unit a guard, which keeps the
        unit from starting on a passive node.
        """
        # A line is "UNIT PARENT", or just "UNIT" for a unit that is enabled in active.target. Leave
        # out the latter if it has a symlink there, because generator.sh finds those itself.
        linked = linked_units(self.paths)
        lines = [unit.to_line() for unit in units]
        text = "".join(f"{line}\n" for line in lines if line not in linked)
        has_changed = text != (read_optional_text(self.paths.managed_units) or "")
        if has_changed:
            write_atomic(self.paths.managed_units, text, sync=True)
        # Also reload once if a unit still lacks its guard.
        if has_changed or (self.unguarded_reason and not self.has_reloaded):
            self.has_reloaded = True
            self.reloader.submit(lambda _: try_systemctl("daemon-reload"))

    def save_manually_stopped_units(self, result: CycleResult) -> None:
        """Save which units an operator has stopped, so that they stay stopped after a reboot.

        forget-stop@.service removes a unit that is started again. A switchover to this node
        clears the list, unless the node is active already.

        A stop by disk.py ends with the active role, so a passive node also deletes its pause files.
        That stop would rank this node behind all others, although no other node has the data after
        a crash in the middle of a move.
        """
        context = result.context
        release = self.node.release
        # The file holds the expiry time of the last switchover, followed by the unit names. The
        # time tells a new switchover from one that was already in effect when the units were
        # stopped.
        switchover_until = release.preferred.until if release and release.preferred else 0
        saved_text = read_optional_text(self.paths.manually_stopped_units) or ""
        saved_until, *saved_names = saved_text.split() or ["0"]
        is_new_switchover = (
            context.preferred_node == context.node_name and str(switchover_until) != saved_until
        )
        has_role = result.state.has_role
        service = result.view.observation.service
        names = service.select_stops_to_record(saved_names, has_role=has_role)
        if is_new_switchover and not has_role:
            names = []
        pause_files = [] if has_role else list_pause_files(self.paths)
        for file in pause_files:
            paused_units = (read_optional_text(file) or "").split()
            names = [name for name in names if name not in paused_units]
        if names != saved_names or (names and is_new_switchover):
            text = " ".join([str(switchover_until), *names]) if names else ""
            write_atomic(self.paths.manually_stopped_units, text, sync=True)
        # The next promotion starts these units. If disk.py did so too, it could undo a later stop.
        for file in pause_files:
            file.unlink(missing_ok=True)
