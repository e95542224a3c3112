"""Whether the application is set up, and its units run only with the role."""

import contextlib
import re
from collections.abc import Mapping
from typing import Any

from agent.protocol.context import LocalStatus
from agent.rules.effects import CycleResult
from agent.runtime.feature import Feature
from agent.service.records import find_unguarded_unit, known_units, linked_units
from agent.service.status import ManagedUnit
from agent.util.background import BackgroundWorker
from agent.util.files import read_optional_text, write_atomic
from agent.util.paths import Paths
from agent.util.reason import Reason
from agent.util.systemctl import try_systemctl


def find_setup_problem(paths: Paths) -> Reason | None:
    """Why the application is not set up (setup.sh), or None."""
    if (
        not (paths.config_dir / "setup.sha256").exists()
        or (paths.config_dir / "setup.done").exists()
    ):
        return None
    reason = (read_optional_text(paths.config_dir / "setup.failed") or "").strip()
    # An old setup.sh may have written a program's output there, but this answer is public.
    ours = re.fullmatch(r"(?:fetching )?([\w.@+~-]+) failed \(exit code (\d+)\)", reason)
    if not ours:
        return Reason("setup_unfinished", "it has not succeeded yet")
    if ours[2] in ("3", "7"):  # of `systemctl is-active` and `curl`
        reason += ": does it ask for the service? That runs on the active node only"
    return Reason("setup_failed", reason, file=ours[1])


class ServiceReadinessFeature(Feature):
    """A node whose application is not ready can't serve."""

    has_reloaded = False  # in this run
    # Why one could run without the role.
    unguarded_reason: Reason | None = Reason("units_unknown", "its units are not known yet")

    def start_run(self) -> None:
        """Create the worker that runs `systemctl daemon-reload`."""
        self.reloader: BackgroundWorker[None] = self.executor.systemd_tasks.create_worker()

    def find_problem(self) -> Reason | None:
        """Why this node could not serve, or None."""
        # If all was well once in a run, that is enough. Otherwise systemd may have reloaded units.
        service = self.executor.context.local.service_units
        if self.unguarded_reason:
            self.unguarded_reason = find_unguarded_unit(self.paths, service)
        if why := find_setup_problem(self.paths):
            return Reason("not_set_up", f"its application is not set up: {why}", cause=why)
        joined = () if service else known_units(self.paths)  # only the next run would start them
        if not joined:
            return self.unguarded_reason
        return Reason("unit_is_new", f"{joined[0]} has joined since its run began", unit=joined[0])

    def before_cycle(self, condition: LocalStatus) -> LocalStatus:
        """Leave the role to others until it is ready."""
        return condition._replace(unfit_reason=condition.unfit_reason or self.find_problem())

    def after_cycle(self, outcome: CycleResult) -> Mapping[str, Any]:
        """Write down what belongs to the service, and show what is odd about it."""
        service = outcome.view.observation.service
        self.warning = service.warning_text
        if service.managed_units is not None:
            with contextlib.suppress(OSError):  # the next look tries again
                self.save_managed_units(service.managed_units)
                self.save_manually_stopped_units(list(service.manually_stopped_units), outcome)
        return {"setup": find_setup_problem(self.paths) or ""}

    def finish_run(self) -> bool:
        """Let systemd hear that it is to run generator.sh: this process may end with the run."""
        self.reloader.result(self.settings.timing.optional_wait_seconds)
        return True

    def save_managed_units(self, units: tuple[ManagedUnit, ...]) -> None:
        """Keep what belongs to the service, though no link says so: generator.sh reads both."""
        linked = linked_units(self.paths)
        lines = [unit.to_line() for unit in units]
        text = "".join(f"{line}\n" for line in lines if line not in linked)
        is_new = text != (read_optional_text(self.paths.managed_units) or "")
        if is_new:
            write_atomic(self.paths.managed_units, text, sync=True)
        if is_new or (self.unguarded_reason and not self.has_reloaded):
            self.has_reloaded = True
            self.reloader.submit(lambda _: try_systemctl("daemon-reload"))

    def save_manually_stopped_units(self, names: list[str], outcome: CycleResult) -> None:
        """Keep what somebody has stopped, until they start it, or want this node to serve again."""
        members, release = outcome.context, self.executor.release
        # Each `switchover` ends at another moment. Other orders forget nothing.
        until = release.preferred.until if release and release.preferred else 0
        known_until, *known = (read_optional_text(self.paths.manually_stopped_units) or "0").split()
        if not outcome.state.has_role:
            names = [name for name in names if name in known]
        if members.preferred_node == members.node_name and until != int(known_until):
            names = [name for name in names if name not in known]
        if names != known:
            text = " ".join([str(until), *names]) if names else ""
            write_atomic(self.paths.manually_stopped_units, text, sync=True)
