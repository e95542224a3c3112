"""The record in `status.json` that says which version a failed setup belongs to."""

from typing import Annotated, NamedTuple


class FailedSetup(NamedTuple):
    """An installation of a version that has failed, and that the node retries."""

    # Of an earlier version, the node knows only the hash, or "" if it got it at its first boot.
    version: Annotated[str, "version"] = ""
    is_retry_running: Annotated[bool, "retry_running"] = False
