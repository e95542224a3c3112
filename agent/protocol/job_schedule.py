"""The record of the jobs' runs that one active node passes on to the next."""

from collections.abc import Mapping
from typing import Annotated, NamedTuple

from agent.util.json_codec import OMIT_IF_DEFAULT, json_array

NOTICED_AT_OFFSET_SECONDS = 86_400


@json_array
class LostRun(NamedTuple):
    """A run that was due or had begun, and that no node has finished. Both times are Unix times."""

    at: Annotated[int, "due_at"]
    # The format stores `noticed_at` with a fixed offset.
    warn_until: Annotated[int, "warn_until"]

    @property
    def noticed_at(self) -> int:
        """Return when a node took over and found the run unfinished."""
        return self.warn_until - NOTICED_AT_OFFSET_SECONDS


@json_array
class FailedRun(NamedTuple):
    """A run that has failed. Further failures in the same election term do not replace it."""

    at: Annotated[int, "at"]  # A Unix time, which is only for display.
    node: Annotated[str, "node"]
    term: Annotated[int, "term"]


class JobSchedule(NamedTuple):
    """Which runs are outstanding, lost or failed. This is the content of `schedule.json`.

    Only the active node changes the record. Every node publishes the newest copy that it knows.
    """

    # The term of the node that wrote the record, and how often it has changed in that term.
    term: Annotated[int, "term"] = 0
    revision: Annotated[int, "revision", OMIT_IF_DEFAULT] = 0
    # The Unix time at which each timer's next unfinished run is due.
    due_times: Annotated[Mapping[str, int], "due", OMIT_IF_DEFAULT] = {}
    # The Unix time since which each job has been running, whatever started it.
    running_since: Annotated[Mapping[str, int], "running", OMIT_IF_DEFAULT] = {}
    # A run that never began is listed under its timer, and an interrupted one under its job.
    lost_runs: Annotated[Mapping[str, LostRun], "missed", OMIT_IF_DEFAULT] = {}
    # The units of jobs that have failed and not succeeded since.
    failed_runs: Annotated[Mapping[str, FailedRun], "failed", OMIT_IF_DEFAULT] = {}
