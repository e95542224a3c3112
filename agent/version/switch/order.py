"""The files through which the agent directs `setup.py switch`. Each has only one writer.

The agent writes the order. The program writes its report, and a journal that exists for as long as
the node may have files of two versions, or files that have not passed their trial.
"""

from typing import Annotated, NamedTuple

from agent.util.json_codec import read_json
from agent.util.paths import Paths
from agent.util.string_enum import StringEnum

SWITCH_UNIT = "cluster-switch.service"


class Verdict(StringEnum):
    """What the agent has decided about the version of an order."""

    PENDING = "pending"
    PASSED = "passed"  # The trial is over, but a majority has yet to learn that.
    KEEP = "keep"
    UNDO = "undo"


class SwitchOrder(NamedTuple):
    """The version that this node is to get in place. A closed order stays as a record."""

    version: Annotated[str, "version"] = ""
    checksums: Annotated[str, "files"] = ""
    attempt: Annotated[int, "attempt"] = 0
    term: Annotated[int, "term"] = 0  # This is 0 on a standby, which gets a proven version.
    # The units get as long to stop and to start as in a move.
    stop_seconds: Annotated[float, "stop_seconds"] = 0.0
    start_seconds: Annotated[float, "start_seconds"] = 0.0
    is_open: Annotated[bool, "open"] = False
    # The program may restart the units once this equals `SwitchReport.request`.
    permit: Annotated[int, "permit"] = 0
    verdict: Annotated[Verdict, "verdict"] = Verdict.PENDING
    problem: Annotated[str, "problem"] = ""  # Why the version has failed.
    undo_at: Annotated[float, "undo_at"] = 0.0  # When it did, on the raw monotonic clock.
    needs_installer: Annotated[bool, "needs_installer"] = False

    @property
    def key(self) -> str:
        """Return a text that tells this order from all others."""
        return f"{self.attempt} {self.term}"


class SwitchPhase(StringEnum):
    """How far the program is with an order."""

    NOT_STARTED = ""
    STAGING = "staging"  # This includes the wait for a job.
    READY = "ready"  # The program waits for its permit.
    RESTARTING = "restarting"
    SERVING = "serving"  # The new version has started, and has passed the service check.
    UNDOING = "undoing"
    ENDED = "ended"  # The node has one whole version.


class SwitchReport(NamedTuple):
    """The program's progress. The agent publishes its texts, so they quote no other program."""

    key: Annotated[str, "order"] = ""
    phase: Annotated[SwitchPhase, "phase"] = SwitchPhase.NOT_STARTED
    since: Annotated[float, "since"] = 0.0  # When the phase began, on the raw monotonic clock.
    job: Annotated[str, "job"] = ""  # The running job that delays the restart.
    request: Annotated[int, "request"] = 1  # This grows when a job has made a permit useless.
    units: Annotated[tuple[str, ...], "units"] = ()  # These may go down in the restart.
    problem: Annotated[str, "problem"] = ""  # Why the program has given up the version.
    needs_installer: Annotated[bool, "needs_installer"] = False
    obstacle: Annotated[str, "obstacle"] = ""  # Why the old version does not serve again.


def read_switch_order(paths: Paths) -> SwitchOrder:
    """Return the last order, or a closed one if there has been none."""
    order: SwitchOrder | None = read_json(paths.switch_order, SwitchOrder)
    return order or SwitchOrder()


def read_switch_report(paths: Paths, order: SwitchOrder) -> SwitchReport:
    """Return the report on an order, which is empty if the program has made none in this boot."""
    report: SwitchReport | None = read_json(paths.switch_report, SwitchReport)
    return report if report and report.key == order.key else SwitchReport(order.key)
