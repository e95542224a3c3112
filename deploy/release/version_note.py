"""Note in a release what came before its version, so that `rollback` works from any computer.

The note is one key of `release.json`, which the nodes ignore.
"""

from typing import Annotated, NamedTuple

from agent.config.release import Release
from agent.util.json_codec import OMIT_IF_DEFAULT, from_json, to_json

NOTE_KEY = "version_note"


class VersionNote(NamedTuple):
    """What was known when a version was published. An empty text means that nothing was."""

    # An older command keeps the note when it publishes, so the note names its own version.
    version: Annotated[str, "version"] = ""
    # The last version that had passed its trial, according to the nodes.
    passed: Annotated[str, "passed", OMIT_IF_DEFAULT] = ""
    # The earlier version that `rollback` has brought back. Other secrets give it another name.
    restores: Annotated[str, "restores", OMIT_IF_DEFAULT] = ""


def read_version_note(release: Release) -> VersionNote:
    """Return the note on a release's version, or an empty one if there is no readable note."""
    try:
        note: VersionNote = from_json(VersionNote, release.unknown.get(NOTE_KEY, {}))
    except KeyError, TypeError, ValueError:
        return VersionNote()
    is_current = release.application and release.application.version == note.version
    return note if is_current else VersionNote()


def add_version_note(previous: Release, release: Release, passed: str, restores: str) -> Release:
    """Return the release with a new note, if it has another version than the previous one."""
    before, after = (each.application and each.application.version for each in (previous, release))
    if not after or after == before:
        return release
    unknown = {key: value for key, value in release.unknown.items() if key != NOTE_KEY}
    if passed or restores:
        unknown[NOTE_KEY] = to_json(VersionNote(after, passed, restores))
    return release._replace(unknown=unknown)
