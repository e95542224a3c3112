"""Decide whether a directory that a new version lists can be shared without the operator.

A node may copy its own directory to the shared disk if no other node has files in that directory.
A peer that does not answer counts as having some.
"""

import os
import time
from collections.abc import Collection
from pathlib import Path

from agent.directories.content import contains_files, read_listed_directories
from agent.directories.layout import DISK_COMMAND, get_shared_copy_path
from agent.directories.survey import DirectorySurvey, PeerFiles, read_directory_survey
from agent.disk.device import DISK_RUNTIME_DIR
from agent.disk.findings import DiskFinding, PromotionFailure
from agent.util.refusal import RefusalError

FINAL_ANSWERS_TIMEOUT_SECONDS = 45  # The longest election cycle takes 20 seconds.
FINAL_ANSWERS_POLL_SECONDS = 0.1


def is_surveyed(directory: Path) -> bool:
    """Return whether a directory belongs to a version about which this node asks its peers."""
    is_asking = read_directory_survey(DISK_RUNTIME_DIR) is not None
    return is_asking and directory in read_listed_directories()


def require_unused_on_peers(directories: Collection[Path]) -> None:
    """Wait until all peers have confirmed to this elected node that they have no files there.

    The previous active node may have written its first file just before it stopped. Raise
    `RefusalError` if it has, or if a peer does not answer in time.
    """
    deadline = time.monotonic() + FINAL_ANSWERS_TIMEOUT_SECONDS
    for directory in directories:
        while True:
            survey = read_directory_survey(DISK_RUNTIME_DIR) or DirectorySurvey()
            is_current = str(survey.term) == os.environ.get("CLUSTER_TERM")
            if is_current and survey.is_unanimous(directory, PeerFiles.NONE):
                break
            if survey.list_peers(directory, PeerFiles.SOME) or time.monotonic() > deadline:
                message = (
                    f"{directory} is not on the shared disk, and may have data on another node"
                )
                raise RefusalError("disk_directory_missing", message)
            time.sleep(FINAL_ANSWERS_POLL_SECONDS)
        require_no_abandoned_data(directory, survey)


def require_no_abandoned_data(new_directory: Path, survey: DirectorySurvey) -> None:
    """Raise `RefusalError` if this node's version would replace data by an empty directory.

    `publish` refuses that too, but the old directory may have got its first file since.
    """
    kept = {get_shared_copy_path(path).resolve() for path in read_listed_directories()}
    for name in survey.dropped:
        shared_copy = get_shared_copy_path(Path(name)).resolve()
        if shared_copy not in kept and contains_files(shared_copy):
            raise RefusalError(
                "directory_replaced",
                f"This version would start with an empty {new_directory} instead of the data in"
                f" {name}. Run `active-passive publish` again, which prints the steps to keep it",
            )


def list_directories_to_add(survey: DirectorySurvey, peer: str, *kinds: PeerFiles) -> str:
    """Return the arguments for one `disk.py add` on a peer that has given one of these answers."""
    return " ".join(sorted(name for name, by in survey.answers.items() if by.get(peer) in kinds))


def advise_on_new_directory(directory: Path, survey: DirectorySurvey) -> tuple[str, str] | None:
    """Return why a new directory needs the operator, and what to do, or None if it needs nothing.

    The advice never shares the directory of a node that is known to have no files in it, while
    another node may have some.
    """
    active = survey.active_peer
    holders = survey.list_peers(directory, PeerFiles.SOME)
    absent = survey.list_peers(directory, PeerFiles.UNREACHABLE)
    unable = survey.list_peers(directory, PeerFiles.OTHER_AGENT)
    add = f"{DISK_COMMAND} add"
    if active in holders:
        names = list_directories_to_add(survey, active, PeerFiles.SOME)
        return f"{active} has files there", f"Run `active-passive shell {active} -- {add} {names}`"
    if absent:
        manual = "docs/disk.md#add-a-directory-to-a-running-cluster"
        remedy = f"Start {absent[0]}. If that is impossible, see {manual}"
        return f"{absent[0]} may have files there, but does not answer", remedy
    if active in unable:
        remedy = f"Run `active-passive shell {active} -- {add} {directory}`"
        if holders or contains_files(directory):
            remedy = (
                f"If {active} has your current data there, r{remedy[1:]}. Otherwise wait for the"
                f" update of the agent on {active}"
            )
        return f"{active} may have files there", remedy
    if holders and active not in survey.list_peers(directory, PeerFiles.AWAITED):
        holder = holders[0]
        names = list_directories_to_add(survey, holder, PeerFiles.SOME)
        return f"it has files on {' and '.join(holders)}, which is not active", (
            f"To keep those of {holder}, run `active-passive switchover --to {holder}`, then"
            f" `active-passive shell {holder} -- {add} {names}`, and then"
            " `active-passive switchover off`"
        )
    return None


def describe_new_directory(directory: Path) -> DiskFinding | None:
    """Return why this node cannot share a directory of a new version yet, or None if it can."""
    survey = read_directory_survey(DISK_RUNTIME_DIR) or DirectorySurvey()
    if survey.is_unanimous(directory, PeerFiles.NONE, PeerFiles.NONE_SO_FAR):
        return None
    if advice := advise_on_new_directory(directory, survey):
        message = f"{directory} is not on the shared disk yet, and {advice[0]}"
        return DiskFinding("disk_directory_missing", message, advice[1], PromotionFailure.CERTAIN)
    return DiskFinding(
        "disk_directory_pending",
        f"The node is asking the others whether they have files in the new directory {directory}",
        "Wait for their answers",
        PromotionFailure.CERTAIN,
    )


def is_left_to_rollout(directory: Path) -> bool:
    """Return whether a rollout shares a directory in which this active node has no files.

    Raise `RefusalError` if sharing this node's directory could hide the files of another node.
    """
    survey = read_directory_survey(DISK_RUNTIME_DIR)
    if not survey or str(directory) not in survey.answers or contains_files(directory):
        return False
    kinds = (PeerFiles.SOME, PeerFiles.UNREACHABLE, PeerFiles.OTHER_AGENT)
    if peers := survey.list_peers(directory, *kinds):
        raise RefusalError(
            "data_on_other_node",
            f"This node has no files in {directory}, but {peers[0]} may have some. Run"
            " `active-passive status` to see how to keep them",
        )
    return True
