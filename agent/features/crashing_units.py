"""Finds the optional units that keep exiting with an error, such as a worker that cannot start.

`systemctl show` counts restarts, but forgets how the runs have ended. So the journal is asked about
each unit that has been restarted lately. agent/version/rollout/version_trial.py fails a new version
for such a unit, unless a node remembers that it has crashed in the serving version too.
"""

import logging
from collections.abc import Iterable, Iterator, Mapping
from typing import Any

from agent.features.periodic_check import PeriodicCheck
from agent.protocol.context import ClusterContext
from agent.protocol.state import RolePhase
from agent.rules.effects import CycleResult
from agent.service.diagnostics import describe_auxiliary_failure
from agent.service.job_journal import query_unit_events
from agent.service.service_status import ServiceState, UnsteadyUnit
from agent.util.node_warning import NodeWarning
from agent.util.state_file import StateFile
from agent.version.rollout.version_trial import (
    MAX_ERRORS_IN_A_ROW,
    describe_error_streak,
    format_known_crash,
)

# systemd defines these IDs in sd-messages.h.
UNIT_START_IDS = ("7d4958e842da4a758f6c1cdc7b36dcc5", "39f53479d3a045ac8e11786248231fbf")
UNIT_FAILURE_ID = "d9b373ed55a64feb8242e02dbe79a49c"
UNIT_SUCCESS_ID = "7ad2d189f7e94e70a38c781354912448"
RESULTS_WITHOUT_ERROR = (None, "timeout")  # `RuntimeMaxSec=` ends a healthy run with a timeout.

MAX_KNOWN_CRASHES = 16  # They are part of each heartbeat.
RECOVERY_SECONDS = 300  # If the service has run this long without a crashing unit, it is repaired.


def read_run_results(unit: UnsteadyUnit) -> list[tuple[float, str | None]]:
    """Return when each of a unit's latest runs has ended, and systemd's name for its failure.

    A run counts only if its start is logged. A journal that omits starts omits successes too.
    """
    matches = (f"MESSAGE_ID={each}" for each in (*UNIT_START_IDS, UNIT_FAILURE_ID, UNIT_SUCCESS_ID))
    started_runs = set()
    results: dict[str, tuple[float, str | None]] = {}
    for entry in query_unit_events(unit.name, "MESSAGE_ID,INVOCATION_ID,UNIT_RESULT", *matches):
        logged_at = int(entry["__MONOTONIC_TIMESTAMP"]) / 1e6
        run = entry.get("INVOCATION_ID")
        if logged_at < unit.service_started_at or not run:
            continue
        if entry["MESSAGE_ID"] in UNIT_START_IDS:
            started_runs.add(run)
        elif run in started_runs:
            # A start that the start limit refuses is logged as a second end of the last run.
            results.setdefault(run, (logged_at, entry.get("UNIT_RESULT")))
    return list(results.values())


def is_unit_crashing(unit: UnsteadyUnit) -> bool:
    """Return whether the journal shows that all of a unit's latest runs have ended in an error."""
    try:
        runs = read_run_results(unit)[-MAX_ERRORS_IN_A_ROW:]
    except (KeyError, TypeError, ValueError) as error:
        # The error's text may quote the journal, which can contain secrets.
        logging.warning("Could not read the journal of %s: %s", unit.name, type(error).__name__)
        return False
    errors = [ended_at for ended_at, result in runs if result not in RESULTS_WITHOUT_ERROR]
    return len(errors) == MAX_ERRORS_IN_A_ROW and errors[-1] >= unit.excused_until


class CrashingUnitsFeature(PeriodicCheck):
    """Warns of the active node's crashing optional units, and remembers them for the next trial."""

    interval_seconds = 0

    def start_run(self) -> None:
        """Load the last result, and the units that have crashed in a proven version."""
        super().start_run()
        no_crashes: tuple[str, ...] = ()
        path = self.paths.runtime_dir / "known_crashes.json"
        self.known_crashes = StateFile(path, no_crashes, tuple[str, ...])
        self.unsteady_units: tuple[UnsteadyUnit, ...] = ()

    def before_cycle(self, context: ClusterContext) -> ClusterContext:
        """Add the units that are crashing now, and those that have done so in a proven version."""
        warnings = self.saved.value.warnings if self.node.role == RolePhase.SERVING else ()
        application = context.application._replace(
            crashing_units=tuple(warning.unit for warning in warnings if warning.unit),
            known_crashes=self.known_crashes.value,
        )
        return context._replace(application=application)

    def after_cycle(self, result: CycleResult) -> Mapping[str, Any]:
        """Remember the crashing units, and ask the journal about unsteady ones once per pass."""
        service = result.view.observation.service
        if service.state == ServiceState.UNKNOWN:
            return {}
        is_serving = result.state.role == RolePhase.SERVING
        self.unsteady_units = service.unsteady_units if is_serving else ()
        application = result.context.application
        if is_serving and (version := application.proven_version):
            crashes = [format_known_crash(version, unit) for unit in application.crashing_units]
            if service.daemon_seconds < RECOVERY_SECONDS or service.unsteady_units:
                crashes += self.known_crashes.value
            self.known_crashes.save(tuple(dict.fromkeys(crashes))[:MAX_KNOWN_CRASHES])
        return super().after_cycle(result)

    def is_due(self, _: CycleResult) -> bool:
        """Return whether there is a unit to look up, or a warning to end."""
        return bool(self.unsteady_units or self.saved.value.warnings)

    def find_warnings(self) -> Iterator[NodeWarning]:
        """Yield a warning for each crashing unit."""
        for unit in filter(is_unit_crashing, self.unsteady_units):
            warning = describe_auxiliary_failure(unit.name)
            yield warning._replace(message=describe_error_streak(unit.name))

    def list_warnings(self, result: CycleResult) -> Iterator[NodeWarning]:
        """Yield the last warnings, except for the units that systemd itself calls failed."""
        service = result.view.observation.service
        reported = {(warning.code, warning.unit) for warning in service.warnings}
        for warning in super().list_warnings(result):
            if (warning.code, warning.unit) not in reported:
                yield warning

    def find_problems(self) -> Iterable[NodeWarning]:
        """Return the running agent's last warnings."""
        return self.saved.value.warnings
