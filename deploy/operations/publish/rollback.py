"""Publish an earlier version of the service again, from its files on the release web site."""

import json
from collections.abc import Mapping
from functools import partial
from pathlib import Path
from typing import NamedTuple

import click

from agent.backup.records import TABLE_PATH
from agent.config.release import PublishedVersion
from agent.version.install.description import DESCRIPTION_NAME, INSTALLER_NAME
from deploy import CommandError
from deploy.cluster.service import ConfigText, Service
from deploy.cluster.settings import SETTINGS_FILE
from deploy.operations.change.apply_release import (
    ClusterSession,
    announce_and_publish,
    require_latest_release,
)
from deploy.operations.change.release_site import open_release_site
from deploy.operations.change.signing_key import resolve_signing_key
from deploy.operations.publish.to_cluster import begin_watching, finish_publication, request_rollout
from deploy.publishing import ReleaseChange
from deploy.release.edit import drop_expired_directives, validate_key_is_current
from deploy.release.published_secrets import have_same_files
from deploy.release.service_stop import record_version_in_stop
from deploy.release.site_releases import ReleaseSite, SignedRelease, download_version_files
from deploy.release.version_changes import LocalVersion, Version
from deploy.release.version_encryption import (
    EncryptedVersion,
    build_published_version,
    decrypt_checksums,
    decrypt_secrets,
    get_version_file_path,
)
from deploy.state_dir import StateDir
from deploy.status.judging.running_cluster import RunningCluster
from deploy.status.judging.version_history import (
    Outcome,
    PastVersion,
    find_named_version,
    find_version_to_restore,
    list_past_versions,
)

CONSEQUENCES = (
    "Migrations and other changes to your data stay. The next `publish` applies your checkout"
    " again, so correct or revert it first."
)
BACKUP_WARNING = (
    "warning: that version has another [backup] table, or none. Its next backup deletes those that"
    " its table does not keep. Without a table, there are no backups and no `restore`."
)
REPUBLISH_HINT = "Restore the version's files, and run `active-passive publish`."


class RollbackOptions(NamedTuple):
    """What the operator has asked `rollback` to do."""

    version: str | None
    with_old_secrets: bool
    should_ask: bool
    should_wait: bool


def print_past_versions(session: ClusterSession) -> None:
    """Print the recent versions, each with its date and its result."""
    key = resolve_signing_key(session.signing_key, session.state_dir)
    with open_release_site(session.state_dir) as site:
        latest = require_latest_release(site, session.state_dir, key)
        versions = list_past_versions(RunningCluster(site, latest.release, session.state_dir))
    if session.as_json:
        rows = [
            {"version": past.name, "published": past.published, "result": past.outcome.name.lower()}
            for past in versions
        ]
        click.echo(json.dumps(rows, indent=2))
        return
    width = max((len(past.name) for past in versions), default=0)
    for past in versions:
        session.echo(f"{past.name:{width}}  {past.published}  {past.outcome.value}")
    if not versions:
        session.echo("No version of a service has been published.")


def roll_back(session: ClusterSession, options: RollbackOptions) -> None:
    """Publish an earlier version, and exit with 1 unless it takes effect."""
    key = resolve_signing_key(session.signing_key, session.state_dir)
    with open_release_site(session.state_dir) as site:
        previous = require_latest_release(site, session.state_dir, key)
        change = prepare_rollback(session, site, previous, options)
        first_look = begin_watching(session) if options.should_wait else None
        confirm = partial(confirm_rollback, session, change, should_ask=options.should_ask)
        publication = announce_and_publish(session, change, key, confirm)
    finish_publication(session, publication, first_look)


def confirm_rollback(session: ClusterSession, change: ReleaseChange, *, should_ask: bool) -> None:
    """Say what a rollback leaves as it is, and ask whether to go on."""
    session.echo(CONSEQUENCES)
    if should_ask:
        click.confirm(f"Roll cluster {change.release.cluster} back?", abort=True, err=True)


def prepare_rollback(
    session: ClusterSession, site: ReleaseSite, previous: SignedRelease, options: RollbackOptions
) -> ReleaseChange:
    """Return the change that brings an earlier version back, or raise `CommandError`."""
    key_file = StateDir(session.state_dir).key_file
    validate_key_is_current(previous.release, key_file)
    cluster = RunningCluster(site, previous.release, session.state_dir)
    if options.version is None:
        target = find_version_to_restore(cluster)
    else:
        target = find_named_version(cluster, options.version)
    setup = download_past_version(site, target, key_file)
    entry = build_entry(cluster, target, setup, with_old_secrets=options.with_old_secrets)
    session.echo(describe_target(target, entry))
    table = identify_backup_table(cluster.serving_version)
    if table and table != identify_backup_table(cluster.open_version(target.entry)):
        session.echo(BACKUP_WARNING)

    before = drop_expired_directives(previous.release, session.now())
    if before.application and before.application.version == entry.version:
        entry = before.application
    release = record_version_in_stop(before, before._replace(application=entry))
    is_renamed = entry.version != target.name
    return ReleaseChange(
        site,
        previous,
        request_rollout(release, cluster.nodes, installed=False),
        session.state_dir,
        files=EncryptedVersion(setup, entry, key_file, target.entry) if is_renamed else {},
        version=LocalVersion(setup, read_service_table(setup)),
        # Undoing a rollback is a step forward, from which the next `rollback` must lead back.
        restores="" if target.outcome == Outcome.ROLLED_BACK else target.name,
    )


def download_past_version(
    site: ReleaseSite, target: PastVersion, key_file: Path
) -> Mapping[str, bytes]:
    """Return all files of a version, or raise `CommandError` if a node could not get them."""
    if not decrypt_checksums(target.entry, key_file)[1]:
        raise CommandError(
            f"Nothing was published, because {key_file} does not decrypt version {target.name}, as"
            f" after `keys replace`. {REPUBLISH_HINT}"
        )
    if setup := download_version_files(site, target.entry, [key_file]):
        return setup
    raise CommandError(
        f"Nothing was published, because files of version {target.name} are missing or damaged in"
        f" {site.location}/{get_version_file_path(target.entry, '')}. {REPUBLISH_HINT}"
    )


def build_entry(
    cluster: RunningCluster,
    target: PastVersion,
    setup: Mapping[str, bytes],
    *,
    with_old_secrets: bool,
) -> PublishedVersion:
    """Return the release entry with an earlier version's files, or raise `CommandError`.

    Today's secrets are those of the proven version, because a newer secret may have failed.
    """
    key_file = StateDir(cluster.folder or Path()).key_file
    serving = cluster.serving_entry
    old = decrypt_secrets(target.entry, key_file)
    today = {} if with_old_secrets else decrypt_secrets(serving, key_file)
    if old is None or today is None:
        raise CommandError(
            f"Nothing was published, because {key_file} does not decrypt the published secrets."
            f" {REPUBLISH_HINT}"
        )
    # A secret that the earlier version does not use stays, because a pipeline has no other copy.
    secrets = old | today
    if secrets != old and not cluster.proven_version:
        raise CommandError(
            "Nothing was published, because no node says which version has passed, so the newest"
            f" secrets may have failed. To use those of version {target.name}, add --old-secrets."
        )
    if serving and secrets != old and have_same_files(serving, target.entry, key_file):
        raise CommandError(
            f"Nothing was published, because version {target.name} differs from {serving.version}"
            " only in its secrets. To go back to those, add --old-secrets. To go back further, name"
            " a version that `active-passive rollback --list` shows."
        )
    earlier = target.entry._replace(is_preinstalled=False, publication=0)
    if secrets == old:
        return earlier
    return build_published_version(setup, secrets, earlier, key_file)


def describe_target(target: PastVersion, entry: PublishedVersion) -> str:
    """Return which version comes back, and what is unusual about it."""
    text = f"Going back to version {target.name}, which was published at {target.published}."
    if target.outcome in (Outcome.FAILED, Outcome.UNKNOWN, Outcome.PENDING):
        text += " It is not known to have passed a trial."
    if entry.version != target.name:
        text += f" With today's secrets, its name is {entry.version}."
    return text


def identify_backup_table(version: Version) -> str | None:
    """Return the digest of a version's `[backup]` table, or None if it has none."""
    return version.digests.get(version.sources.get(TABLE_PATH, ""))


def read_service_table(setup: Mapping[str, bytes]) -> Service | None:
    """Return the `[service]` table of a version, with its files named by their paths on a node."""
    if INSTALLER_NAME not in setup:
        return None
    table = json.loads(setup[DESCRIPTION_NAME])
    return Service(
        ConfigText(SETTINGS_FILE, ""),
        packages=tuple(table["packages"]),
        units=tuple(table["units"]),
        directories=tuple(table["directories"]),
        check=table["check"],
        silence_seconds=table.get("silence_seconds", 0),
        files={path: path for path in table["files"] | table.get("archives", {})},
        local_directories=tuple(table.get("local_directories", ())),
    )
