"""Replace a leaked cluster key with one that only SSH carries to the nodes.

Nodes sign their heartbeats with all of their keys, and accept any. The cluster therefore keeps its
quorum if a majority signs with the new key before any node deletes the old ones.
"""

import secrets
import tempfile
import time
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from enum import StrEnum
from pathlib import Path
from typing import Any, NamedTuple

import click

from agent.config.release import Release
from agent.protocol.marker import compute_key_id
from deploy import PROJECT_NAME, CommandError
from deploy.node_programs import node_program
from deploy.operations.change.apply_release import (
    APPLY_SLACK_SECONDS,
    APPLY_TIMEOUT_PERIODS,
    ClusterSession,
    announce_and_publish,
    require_latest_release,
    require_root_for_lab,
)
from deploy.operations.change.release_site import open_release_site
from deploy.operations.change.signing_key import resolve_signing_key
from deploy.operations.nodes.access import (
    NodeAccess,
    call_nodes,
    open_node_access,
    validate_majority,
)
from deploy.publishing import ReleaseChange
from deploy.release.edit import drop_expired_directives, reencrypt_release, validate_may_sign
from deploy.release.signing import compute_key_fingerprint, write_key_file
from deploy.release.site_releases import ReleaseSite, download_version_files
from deploy.release.version_encryption import encrypt_version_files, renew_salt
from deploy.review.cluster.refused_release import validate_release_not_refused
from deploy.state_dir import StateDir
from deploy.status.judging.running_cluster import RunningCluster
from deploy.util.missing_programs import require_program
lazy from deploy.operations.azure import workflows

POLL_SECONDS = 2.0
REPEAT_HINT = "run `active-passive keys replace` again"
UNFINISHED_REPLACEMENT_WARNING = (
    "warning: nodes may have the new cluster key, but no release uses it yet. They may be unable to"
    f" decrypt the webhook's URL and your files until you {REPEAT_HINT}."
)


class NodeMilestone(StrEnum):
    """What a majority of the nodes must have achieved before the replacement may go on."""

    REACHED = "can be reached"
    HAS_KEY = "have received the new key"
    USES_KEY = "use the new key"


class KeyReplacement(NamedTuple):
    """The result of replacing the cluster key."""

    release: Release
    problems: dict[str, str]  # This says what is left to do for a node, by its name.


def replace_cluster_key(session: ClusterSession) -> KeyReplacement:
    """Give the reachable nodes a new key, encrypt everything with it, and delete their old keys.

    Raise `CommandError` unless a majority of the nodes takes part.
    """
    require_root_for_lab(session.state_dir)
    state = StateDir(session.state_dir)
    access = open_node_access(state.path)
    signing_key = resolve_signing_key(session.signing_key, state.path)
    with open_release_site(state.path) as site:
        previous = require_latest_release(site, state.path, signing_key)
        validate_may_sign(previous.release, signing_key)
        validate_release_not_refused(RunningCluster(site, previous.release, state.path), previous)
        if previous.release.application or previous.release.encrypted_webhook_url:
            require_program("openssl")
        answers = call_nodes(session.echo, access, access.nodes, node_program.read_configuration)
        keys_by_node = {name: answer["keys"] for name, answer in answers.items()}
        require_working_quorum(previous.release, keys_by_node, NodeMilestone.REACHED)

        old_keys = [key for keys in keys_by_node.values() for key in keys]
        old_keys.extend(filter(None, [state.read_key(), state.read_key(state.pending_key_file)]))
        new_key = generate_pending_key(state, previous.release)
        with write_temporary_keys([new_key, *old_keys]) as key_files:
            release = drop_expired_directives(previous.release, session.now())
            release, files = reencrypt_release_and_files(
                session, site, release, key_files[0], key_files
            )
        release = release._replace(key_fingerprint=compute_key_fingerprint(new_key))

        # Every key makes the heartbeats larger, so only those that a node may depend on are kept.
        keys_in_use = [key for keys in keys_by_node.values() for key in keys[-1:]]
        with warn_if_interrupted(UNFINISHED_REPLACEMENT_WARNING):
            names = call_nodes(
                session.echo, access, answers, node_program.install_key, new_key, keys_in_use
            )
            require_working_quorum(release, names, NodeMilestone.HAS_KEY)
            session.echo(f"Added the new cluster key to {', '.join(names)}.")
            change = ReleaseChange(site, previous, release, state.path, files=files)
            publication = announce_and_publish(session, change, signing_key)
    release = publication.after.release
    write_key_file(state.key_file, new_key)

    progress = wait_for_new_key(session, access, names, release, new_key)
    signing_nodes = [name for name, answer in progress.items() if answer["signs"]]
    require_working_quorum(release, signing_nodes, NodeMilestone.USES_KEY)
    finished = call_nodes(session.echo, access, progress, node_program.install_key, new_key, [])
    state.pending_key_file.unlink()
    session.echo(f"Removed the old cluster keys from {', '.join(finished)}.")
    refresh_key_tag(session)
    return KeyReplacement(release, list_problems(release, finished, progress))


@contextmanager
def warn_if_interrupted(warning: str) -> Iterator[None]:
    """Print a warning if an error or Ctrl-C ends the block."""
    is_finished = False
    try:
        yield
        is_finished = True
    finally:
        if not is_finished:
            click.echo(warning, err=True)


def refresh_key_tag(session: ClusterSession) -> None:
    """Try to write the new cluster key's fingerprint into the tag of an Azure resource group.

    `azure up` prefers the fingerprint in the signed release, but needs the tag to repair a storage
    account that is closed or has lost the release. The role Reader may not write the tag.
    """
    state = StateDir(session.state_dir)
    if not state.is_on_azure:
        return
    try:
        workflows.update_key_tag(state.read_azure_endpoints(), state.ensure_key())
    except CommandError, ModuleNotFoundError:
        session.echo(
            "The resource group's tag `key` could not be updated, and still names an earlier"
            " cluster key. `azure up` needs the tag only while it cannot read the latest release."
        )


def require_working_quorum(
    release: Release, node_names: Iterable[str], milestone: NodeMilestone
) -> None:
    """Stop the replacement of the cluster key unless the named nodes could serve on their own.

    The other nodes drop out of the cluster when the old key is deleted. So raise `CommandError`
    unless the named nodes are a majority, and at least one of them is not drained. `milestone` says
    for the error message what these nodes have in common, such as that they "use the new key".
    """
    names = set(node_names)
    outcome = "The old cluster key is still valid"
    validate_majority(release, names, outcome=outcome, condition=milestone.value)
    if names.issubset(release.drained):
        raise CommandError(
            f"{outcome}, because all nodes that {milestone.value} are drained. Undrain one of them,"
            f" and {REPEAT_HINT}."
        )


def generate_pending_key(state: StateDir, release: Release) -> str:
    """Generate, save and return a new cluster key.

    An interrupted `keys replace` leaves its key behind. That key may be old and leaked by now, so
    it is never reused as the new key. If the interrupted run has already published `release` with
    it, it is saved as the old key, so that the release can still be decrypted.
    """
    interrupted_key = state.read_key(state.pending_key_file)
    if interrupted_key and compute_key_fingerprint(interrupted_key) == release.key_fingerprint:
        write_key_file(state.key_file, interrupted_key)
    key = secrets.token_hex(32)
    write_key_file(state.pending_key_file, key)
    return key


@contextmanager
def write_temporary_keys(keys: list[str]) -> Iterator[list[Path]]:
    """Yield a private file for each distinct key, because `openssl` reads keys from files."""
    with tempfile.TemporaryDirectory(prefix=PROJECT_NAME) as directory:
        files = []
        for index, key in enumerate(dict.fromkeys(keys)):
            files.append(Path(directory, f"{index}.key"))
            write_key_file(files[-1], key)
        yield files


def reencrypt_release_and_files(
    session: ClusterSession,
    site: ReleaseSite,
    release: Release,
    new_key_file: Path,
    known_key_files: list[Path],
) -> tuple[Release, Mapping[str, bytes]]:
    """Encrypt the release's secret fields and the service's files with a new cluster key.

    Return the changed release, and the files to upload by their paths on the release web site.
    Whatever none of the known keys can decrypt is left as it is, with a warning to the operator.
    """
    release, unreadable = reencrypt_release(release, known_key_files, new_key_file)
    encrypted_files: Mapping[str, bytes] = {}
    if release.application:
        # The public version is a salted hash of the files, including the secrets. Whoever has the
        # old key knows that salt, and could test guessed passwords against later versions. A new
        # salt affects only later versions, so the files keep their paths on the site.
        application = renew_salt(release.application, new_key_file)
        release = release._replace(application=application)
        plain_files = download_version_files(site, application, known_key_files)
        encrypted_files = encrypt_version_files(plain_files, application, new_key_file)
        if not plain_files:  # The download returns nothing if a file is missing or undecryptable.
            unreadable.append("the service's files")
    if unreadable:
        session.echo(
            f"warning: could not encrypt {' and '.join(unreadable)} with the new key, because no"
            " known key decrypts the published copy. Afterwards, run `active-passive publish"
            " --config cluster.toml`."
        )
    return release, encrypted_files


def wait_for_new_key(
    session: ClusterSession, access: NodeAccess, names: Iterable[str], release: Release, key: str
) -> dict[str, Any]:
    """Wait until the named nodes sign their heartbeats with a new key and have a release.

    Return each responding node's last answer to `node_program.read_progress`, even after a timeout.
    """
    session.echo(f"Waiting for the nodes to use the new key and release {release.generation}.")
    timeout_seconds = APPLY_TIMEOUT_PERIODS * release.settings.period_seconds + APPLY_SLACK_SECONDS
    deadline = time.monotonic() + timeout_seconds
    arguments = (list(release.nodes), compute_key_id(bytes.fromhex(key)))
    while True:
        progress = call_nodes(session.echo, access, names, node_program.read_progress, *arguments)
        is_ready = all(
            answer["signs"] and answer["generation"] >= release.generation
            for answer in progress.values()
        )
        if is_ready or time.monotonic() > deadline:
            return progress
        names = list(progress)
        time.sleep(POLL_SECONDS)


def list_problems(
    release: Release, finished: Iterable[str], progress: dict[str, Any]
) -> dict[str, str]:
    """Return what is left to do for each node on which the replacement is incomplete, by name.

    The `finished` nodes have deleted the old keys. `progress` is the result of `wait_for_new_key`.
    """
    problems = {}
    for name in release.nodes:
        if name not in finished:
            problems[name] = (
                f"{name} still has the old key, and the other nodes no longer accept that key. When"
                f" {name} can be reached, {REPEAT_HINT}."
            )
        elif progress[name]["generation"] < release.generation:
            problems[name] = (
                f"{name} has the new key, but not yet release {release.generation}. Check it with"
                " `active-passive status`."
            )
    return problems
