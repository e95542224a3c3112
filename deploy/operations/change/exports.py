"""Keep an export, which `publish --to` wrote where no node reads it, out of later releases.

An export looks the same as a move of the web site. So if the cluster's directories hold different
releases, the web site and the nodes are asked which one they have.
"""

import time
from collections.abc import Callable, Iterator
from contextlib import suppress

from agent.config.release import MAX_RELEASE_BYTES, MAX_SIGNATURE_BYTES, Release
from deploy import CommandError
from deploy.cluster.nodes_info import have_common_address
from deploy.operations.change.download_as_node import download
from deploy.release.edit import describe_release_changes, deserialize_release, is_same_cluster
from deploy.release.mirrored_site import MirroredSite
from deploy.release.signing import find_signature_error
from deploy.release.site_directories import Copies, find_copies, open_site_directories
from deploy.release.site_releases import (
    CURRENT_RELEASE_PATH,
    DirectorySite,
    ReleaseSite,
    SignedRelease,
    cache_release,
    fetch_latest_release,
    get_release_path,
    get_signature_path,
    load_cached_release,
)
from deploy.state_dir import StateDir
from deploy.status.judging.cluster_view import poll_cluster_views
from deploy.status.reading.fetch import FETCH_TIMEOUT_SECONDS, load_cluster_endpoints
from deploy.util.files import is_writable

DOWNLOAD_PERIODS = 2
"""A node has downloaded a release from the directory that it reads within this many periods."""


class UndecidedExportError(CommandError):
    """Raised if nothing answers that could tell whether the newest release is served."""

    def __init__(self, lagging: list[DirectorySite], holders: list[DirectorySite]) -> None:
        super().__init__(
            f"{holders[0].location} has a newer release than {lagging[0].location}, and neither the"
            " web site nor a node answers to say which of them the nodes read. Delete the"
            " subdirectory `bootstrap` of the directory that they do not read, and try again."
        )
        self.directories = [*holders, *lagging]


def open_served_directories(
    state: StateDir, warn: Callable[[str], None], *, create_missing: bool = False
) -> ReleaseSite:
    """Return a site that writes to all directories of a cluster, and builds on no export."""
    has_export = state.endpoints_file.exists() and set_exports_aside(state, warn)
    return open_site_directories(
        state, warn, create_missing=create_missing, follow_newer=not has_export
    )


def set_exports_aside(state: StateDir, warn: Callable[[str], None]) -> bool:
    """Make the served release the latest one again if an export follows it. Return whether so."""
    cached = load_cached_release(state.path)
    if not cached:
        return False
    copies = find_copies(state, cached)
    newest = max([cached, *copies.values()], key=lambda release: release.generation)
    lagging = [
        site
        for site, held in copies.items()
        if may_be_export(newest, held)
        and is_writable(site.path / "bootstrap")
        # The main directory has been rolled back if it lacks a release that went to it.
        and (site.path != state.site_dir or held.generation >= cached.generation)
    ]
    if not lagging:
        return False
    holders = [site for site, held in copies.items() if held.generation == newest.generation]
    served = find_served_generation(state, newest, holders)
    if served is None and holders:
        raise UndecidedExportError(lagging, holders)
    current = [site for site, held in copies.items() if held.generation >= (served or 0)]
    if not current or current[-1] not in lagging:
        return False
    base = current[-1]
    cache_release(state.path, read_earlier_release(base, copies, cached))
    state.write_site_dir(base.path)
    changes = "; ".join(describe_release_changes(copies[base], newest))
    warn(
        f"Release {newest.generation} is an export that has not reached the nodes. The next release"
        f" replaces it in every directory, and leaves out its changes: {changes}."
    )
    return True


def open_directories_apart(
    state: StateDir, directories: list[DirectorySite]
) -> Iterator[tuple[ReleaseSite, SignedRelease]]:
    """Yield each release that the directories hold, oldest first, with a site for its holders."""
    cached = load_cached_release(state.path)
    copies = find_copies(state, cached)
    generations = sorted({copies[site].generation for site in directories})
    groups = [
        [site for site in directories if copies[site].generation == generation]
        for generation in generations
    ]
    # All of them are verified before any is changed.
    newest = fetch_latest_release(groups[-1][0], cached, "")
    if not cached or not newest:
        return
    earlier = [read_earlier_release(group[0], copies, cached) for group in groups[:-1]]
    for group, release in zip(groups, [*earlier, newest], strict=True):
        # Reading from all directories keeps the release numbers apart.
        yield MirroredSite([*group, *directories], group), release


def may_be_export(newest: Release, held: Release) -> bool:
    """Return whether `publish --to` may have made the `newest` release out of an older one."""
    return (
        held.generation < newest.generation
        and have_common_address(held.nodes, newest.nodes)
        and (held.allowed_signers, held.drained) == (newest.allowed_signers, newest.drained)
        and held.key_fingerprint in ("", newest.key_fingerprint)
        and bool(describe_release_changes(held, newest))
    )


def find_served_generation(
    state: StateDir, newest: Release, holders: list[DirectorySite]
) -> int | None:
    """Return the highest release number on the web site or on a node, or None if none answers."""
    cluster = load_cluster_endpoints(state.path)
    url = f"{cluster.web_site}/{CURRENT_RELEASE_PATH}"
    generations = set()
    if data := download(url, FETCH_TIMEOUT_SECONDS):
        with suppress(CommandError):  # A proxy may answer with a page of its own.
            release = deserialize_release(data, url)
            if is_same_cluster(release, newest):
                generations.add(release.generation)
    wait_seconds = 0.0
    if holders and not generations:
        # Only the nodes can tell, and they may be about to download the release.
        age_seconds = time.time() - (holders[0].path / CURRENT_RELEASE_PATH).stat().st_mtime
        wait_seconds = DOWNLOAD_PERIODS * newest.settings.period_seconds - max(age_seconds, 0)
    for view in poll_cluster_views(cluster, max(wait_seconds, 0)):
        generations.update(node.release.current_generation for node in view.nodes if node.release)
        if newest.generation in generations or not view.is_reachable:
            break
    return max(generations, default=None)


def read_earlier_release(site: DirectorySite, copies: Copies, cached: Release) -> SignedRelease:
    """Return the release of a lagging directory, or raise `CommandError` if it is not genuine."""
    release = copies[site]
    file = site.read(CURRENT_RELEASE_PATH, MAX_RELEASE_BYTES)
    signature = site.read(get_signature_path(release.generation), MAX_SIGNATURE_BYTES)
    if file and signature:
        # A release may have removed its own signer, but then the export's history includes it.
        path = get_release_path(release.generation)
        exports = (copy for copy, held in copies.items() if held.generation > release.generation)
        is_in_history = any(copy.read(path, MAX_RELEASE_BYTES) == file for copy in exports)
        signers = cached.allowed_signers
        if is_in_history or not find_signature_error(file.data, signature.data, signers):
            return SignedRelease(release, file.data, file.etag, signature.data)
    raise CommandError(
        f"Release {release.generation} in {site.location} has no signature that this computer"
        " trusts. Find out who wrote it before you change the cluster."
    )
