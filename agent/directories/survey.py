"""Pass from the agent to disk.py which nodes have files in a directory that is not shared yet.

A node that installs a version with a new directory asks its peers in its heartbeats
(agent/features/directory_survey.py). The file exists only while some node is asking.
"""

import contextlib
import json
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Annotated, NamedTuple

from agent.util.string_enum import StringEnum

DIRECTORY_SURVEY_NAME = "directory_survey.json"  # This file is in /run/bootstrap.


class PeerFiles(StringEnum):
    """What is known about a peer's local copy of a directory."""

    NONE = "none"  # The peer has looked after its service had stopped.
    NONE_SO_FAR = "none so far"  # The peer is active, so its service may still write there.
    SOME = "some"
    AWAITED = "awaited"  # The peer has yet to answer.
    OTHER_AGENT = "other agent"  # The peer has not answered, and may not know the question.
    UNREACHABLE = "unreachable"


class DirectorySurvey(NamedTuple):
    """The answers of this node's peers in its last election cycle."""

    # The `PeerFiles` of each peer, by directory.
    answers: Annotated[Mapping[str, Mapping[str, str]], "answers"] = {}
    # The shared directories that the last proven version lists, and this node's version does not.
    dropped: Annotated[Sequence[str], "dropped"] = ()
    active_peer: Annotated[str, "active_peer"] = ""
    term: Annotated[int, "term"] = 0  # This is 0 unless this node had been elected.

    def list_peers(self, directory: Path, *kinds: PeerFiles) -> list[str]:
        """Return the peers that have given one of these answers for a directory."""
        return [
            peer for peer, kind in self.answers.get(str(directory), {}).items() if kind in kinds
        ]

    def is_unanimous(self, directory: Path, *kinds: PeerFiles) -> bool:
        """Return whether all peers have given one of these answers for a directory."""
        answers = self.answers.get(str(directory))
        return answers is not None and set(answers.values()) <= set(kinds)


def read_directory_survey(runtime_dir: Path) -> DirectorySurvey | None:
    """Return what the agent has saved, or None if no node is asking about new directories."""
    with contextlib.suppress(OSError, ValueError, TypeError):
        return DirectorySurvey(**json.loads((runtime_dir / DIRECTORY_SURVEY_NAME).read_bytes()))
    return None
