"""Read from the release web site which versions a cluster has had, and how each of them ended."""

from collections.abc import Iterator
from itertools import chain, groupby, islice
from typing import NamedTuple

from agent.config.release import PublishedVersion, Release
from agent.util.string_enum import StringEnum
from deploy import CommandError
from deploy.release.version_note import VersionNote, read_version_note
from deploy.status.judging.running_cluster import RunningCluster

MAX_PAST_VERSIONS = 30
CHOICE_HINT = (
    "Run `active-passive rollback --list`, and name a version with `active-passive rollback"
    " VERSION`."
)


class Outcome(StringEnum):
    """What has become of a version."""

    PROVEN = "serves"
    PENDING = "has not passed yet"
    PASSED = "passed"
    ROLLED_BACK = "was rolled back"
    FAILED = "did not pass"  # It has failed, or a newer version has overtaken it.
    UNKNOWN = "result unknown"


class PastVersion(NamedTuple):
    """A version, from its publication until that of another one."""

    entry: PublishedVersion
    published: str
    note: VersionNote
    outcome: Outcome

    @property
    def name(self) -> str:
        """The version's name, as `status` shows it."""
        return self.entry.version


def get_version_name(release: Release) -> str:
    """Return the name of a release's version, or "" if it has none."""
    return release.application.version if release.application else ""


def read_version_history(cluster: RunningCluster) -> Iterator[PastVersion]:
    """Yield the recent versions, newest first. One that was published again appears again."""
    releases = chain(filter(None, [cluster.release]), cluster.read_earlier_releases())
    outcomes = {cluster.proven_version: Outcome.PROVEN}
    default = Outcome.PENDING if cluster.proven_version else Outcome.UNKNOWN
    if cluster.has_latest_version_failed:
        default = Outcome.FAILED
    for name, group in islice(groupby(releases, get_version_name), MAX_PAST_VERSIONS):
        span = list(group)
        note = read_version_note(span[0])
        # The newest release has the entry that the current cluster key decrypts.
        if entry := span[0].application:
            yield PastVersion(entry, str(span[-1].published), note, outcomes.get(name, default))
        is_left = note.restores not in ("", note.passed)
        outcomes.setdefault(note.passed, Outcome.ROLLED_BACK if is_left else Outcome.PASSED)
        default = Outcome.FAILED if note.passed else Outcome.UNKNOWN


def list_past_versions(cluster: RunningCluster) -> list[PastVersion]:
    """Return each of the recent versions once, with its latest publication, newest first."""
    versions: dict[str, PastVersion] = {}
    for past in read_version_history(cluster):
        versions.setdefault(past.name, past)
    return list(versions.values())


def find_named_version(cluster: RunningCluster, text: str) -> PastVersion:
    """Return the version with this name, or with this part of it. Raises `CommandError`."""
    labeled: dict[str, PastVersion] = {}
    for past in read_version_history(cluster):
        label, _, digest = past.name.rpartition(" ")
        if text in (past.name, digest):
            return past
        if text == label:
            labeled.setdefault(digest, past)
    if len(labeled) > 1:
        raise CommandError(
            f"Several versions are named {text}. Name one of {', '.join(labeled)} instead, which"
            " `active-passive rollback --list` shows with their dates."
        )
    if not labeled:
        raise CommandError(f"No recent version is named {text!r}. {CHOICE_HINT}")
    return next(iter(labeled.values()))


def find_version_to_restore(cluster: RunningCluster) -> PastVersion:
    """Return the last proven version before the published one. Raises `CommandError`."""
    if not cluster.proven_version:
        raise CommandError(
            "No node reports a version that has passed its trial to this computer, so it is unclear"
            f" how far to go back. {CHOICE_HINT}"
        )
    wanted = cluster.proven_version
    is_published = cluster.release and get_version_name(cluster.release) == wanted
    skipped = {wanted} if is_published else set()
    for past in read_version_history(cluster):
        if past.name != wanted:
            continue
        if past.name not in skipped:
            return past
        if past.note.restores:
            skipped |= {past.note.restores, past.note.passed}
        if not (past.note.restores or past.note.passed):
            raise CommandError(
                f"No version before {past.name} is known to have passed its trial. {CHOICE_HINT}"
            )
        wanted = past.note.restores or past.note.passed
    raise CommandError(
        f"Version {wanted} is in no recent release that one of today's signing keys has signed."
        " Restore its files, and run `active-passive publish`."
    )
