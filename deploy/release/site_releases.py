"""Fetches and publishes signed releases on the release site, from which the nodes download them.

The site is a directory or an Azure storage account. The agent (`releases/SHA256/loader.py`), each
numbered release (`releases/GENERATION/release.json`) and its signature are immutable.
`release.json` is replaced by compare-and-swap once the agent and the signature are in place.
Readers therefore always find a complete release, and of two concurrent publishers one fails.
"""

import re
import secrets
import sys
from collections.abc import Callable, Iterable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from hashlib import md5, sha256
from pathlib import Path
from typing import NamedTuple, Protocol

from agent.config.release import (
    MAX_AGENT_BYTES,
    MAX_RELEASE_BYTES,
    MAX_SIGNATURE_BYTES,
    PublishedVersion,
    Release,
    parse_cluster_id,
)
from agent.util.clocks import format_utc
from agent.version.download.parts import PART_BYTES
from deploy import CommandError
from deploy.cluster.setup_files import PUBLIC_SETUP_PREFIX
from deploy.release.chain import ReleaseChain, UnverifiedRelease
from deploy.release.edit import (
    AGENT_FILE_NAME,
    deserialize_release,
    drop_expired_directives,
    format_signer_error,
    is_same_release,
    serialize_release,
    set_signers,
    validate_and_serialize_release,
    validate_expiry_times,
    validate_next_release,
)
from deploy.release.signing import (
    ENCRYPTION_OVERHEAD_BYTES,
    RECOVER_HINT,
    decrypt_text,
    find_signature_error,
    format_allowed_signers,
    parse_allowed_signers,
    read_public_key,
    run_openssl_enc,
    sign_data,
    write_key_file,
)
from deploy.release.version_encryption import (
    EarlierCopy,
    EncryptedVersion,
    decrypt_checksums,
    get_version_file_path,
    parse_checksums,
)
from deploy.state_dir import CACHED_RELEASE_FILE, PENDING_PUBLICATION_FILE
from deploy.util.files import (
    STAGED_SUFFIX,
    create_atomically,
    format_json,
    hold_file_lock,
    read_json_object,
    write_atomically,
    write_json,
)
from deploy.util.lazy_mapping import LazyMapping
from deploy.util.spooled_files import SpooledFiles

CURRENT_RELEASE_PATH = "bootstrap/release.json"
CURRENT_SIGNATURE_PATH = "bootstrap/release.json.sig"
NUMBERED_RELEASE_PATTERN = re.compile(r"bootstrap/releases/\d+/release\.json")
AGENT_VERSION_PATTERN = re.compile(
    rb'^__version__ = "(\d{1,9})\.(\d{1,9})\.(\d{1,9})', re.MULTILINE
)
UPDATE_TOOL_HINT = (
    "To publish a newer agent, first update your installation of active-passive (see"
    " docs/operate.md)."
)
MAX_SCANNED_GENERATIONS = 200
"""The most generations that a search through the site's releases looks at without a result."""

PARALLEL_REQUESTS = 4
MAX_PARALLEL_UPLOAD_BYTES = 1 << 18
"""Larger files are sent one by one, because they would share the memory and a slow connection."""

CONCURRENT_PUBLISH_MESSAGE = (
    "Another operator is publishing a release at the same time. Check the cluster with `status`,"
    " then try again."
)


UploadReporter = Callable[[int, int], None]
"""Receives how many bytes of an upload have been sent, and how many there are in all."""


def ignore_progress(_sent_bytes: int, _total_bytes: int) -> None:
    """Serve as the `UploadReporter` of an upload that nobody watches."""


class SiteFile(NamedTuple):
    """The content of a file on the release site, and the ETag that identifies this version."""

    data: bytes
    etag: str


class ReleaseSite(Protocol):
    """The storage behind the web site from which nodes download releases."""

    @property
    def location(self) -> str:
        """The site's path or URL, for use in messages."""

    def read(self, name: str, limit_bytes: int) -> SiteFile | None:
        """Return a file's content and ETag, or None if it does not exist."""

    def compare_and_swap(self, name: str, data: bytes, tag: str | None) -> bool:
        """Replace a file only if its ETag is still `tag`, and return whether that succeeded.

        If `tag` is None, create the file. That also succeeds if it exists with the same content.
        """

    def write(self, name: str, data: bytes, report: UploadReporter = ignore_progress) -> None:
        """Create or overwrite a file."""

    def copy(self, source: EarlierCopy, name: str) -> bool:
        """Copy a file within the site if it has the expected header and size. Return whether so."""

    def list_checksums(self, prefix: str = "bootstrap/") -> Mapping[str, bytes]:
        """Return the MD5 digest of each file by path, for detecting changes only.

        The `prefix` is the path of a directory or of a file.
        """


# ---- Fetching


@dataclass(frozen=True)
class SignedRelease:
    """A release with its serialized form, its signature and its ETag on the site."""

    release: Release
    data: bytes
    etag: str | None  # This is None if the site does not have the release.
    signature: bytes
    # These are all the releases after the locally cached one, ending with this one.
    new_releases: tuple[Release, ...] = ()
    is_displaced: bool = False  # Whether `etag` is that of a release which the nodes have refused.


def get_signature_path(generation: int) -> str:
    """Return the site path of the signature of the release with this generation number."""
    return f"bootstrap/releases/{generation}/release.json.sig"


def get_release_path(generation: int) -> str:
    """Return the site path of the release with this generation number."""
    return f"bootstrap/releases/{generation}/release.json"


def get_agent_path(digest: str) -> str:
    """Return the site path of the agent file with this SHA-256 digest."""
    return f"bootstrap/releases/{digest}/{AGENT_FILE_NAME}"


def read_unverified_release(site: ReleaseSite, path: str = CURRENT_RELEASE_PATH) -> Release | None:
    """Return a release on a site without checking its signature, or None if it is missing."""
    file = site.read(path, MAX_RELEASE_BYTES)
    return deserialize_release(file.data, f"{site.location}/{path}") if file else None


def fetch_latest_release(
    site: ReleaseSite, cached: Release | None, signers: str
) -> SignedRelease | None:
    """Fetch the site's newest release and verify its signature, or return None if there is none.

    `cached` is the newest release known locally, and is returned if the site has lost its copy.
    Each release names who may sign the next, so the chain is verified from `cached`, or from
    `signers` if there is none. Raise `CommandError` for a bad signature or a release older than
    `cached`.
    """
    current = site.read(CURRENT_RELEASE_PATH, MAX_RELEASE_BYTES)
    if current is None:
        return SignedRelease(cached, serialize_release(cached), None, b"") if cached else None
    source = f"{site.location}/{CURRENT_RELEASE_PATH}"
    release = deserialize_release(current.data, source)
    if cached:
        validate_release_not_older(release, cached, source)
        signers = cached.allowed_signers
    signature_file = site.read(get_signature_path(release.generation), MAX_SIGNATURE_BYTES)
    signature = signature_file.data if signature_file else b""
    if is_same_release(release, cached):
        # It was verified before caching, and it may have removed its own signer from the list.
        return SignedRelease(release, current.data, current.etag, signature)
    if not signature_file:
        raise CommandError(
            f"Release {release.generation} at {source} has no signature. Find out who uploaded this"
            " release before you change the cluster."
        )
    latest = UnverifiedRelease(release.generation, source, current.data, signature)
    chain = fetch_release_chain(site, cached, signers, latest)
    if not latest.is_signed_by(chain.signers):
        raise CommandError(
            f"Release {release.generation} at {source} is not signed with a key that this computer"
            " trusts. If no operator has published it, find out who uploaded the release."
            f" Otherwise, this computer's state is missing or outdated. {RECOVER_HINT}"
        )
    return SignedRelease(release, current.data, current.etag, signature, (*chain.releases, release))


def validate_release_not_older(release: Release, cached: Release, source: str) -> None:
    """Raise `CommandError` if a release is older than the cached one, or conflicts with it."""
    if release.generation < cached.generation:
        raise CommandError(
            f"{source} contains release {release.generation} (published {release.published!r}), but"
            f" this computer has already seen the newer release {cached.generation} (published"
            f" {cached.published}). The nodes reject older releases. Find out who replaced the"
            " file."
        )
    if release.generation == cached.generation and not is_same_release(release, cached):
        raise CommandError(
            f"Release {release.generation} at {source} (published {release.published!r}) differs"
            " from the release with the same number that this computer saw earlier (published"
            f" {cached.published}). The nodes reject a changed release. Find out who replaced the"
            " file."
        )


def fetch_release_chain(
    site: ReleaseSite, cached: Release | None, signers: str, latest: UnverifiedRelease
) -> ReleaseChain:
    """Verify the releases between the cached and the latest one, beginning with `signers`.

    A pipeline begins each run with the same cached release, and must not get slower with every
    deploy. The older releases are therefore read only if the recent ones leave a doubt.
    """
    first_missed = cached.generation + 1 if cached else 1
    first_recent = max(first_missed, latest.generation - MAX_SCANNED_GENERATIONS + 1)
    has_older = first_missed < first_recent
    recent_generations = range(first_recent, latest.generation)
    if has_older:
        report_verification(recent_generations, latest.generation)
    recent = fetch_numbered_releases(site, recent_generations)
    chain = ReleaseChain(signers)
    chain.extend(recent)
    if not cached or not has_older or chain.confirms_signer(latest):
        return chain

    report_progress(
        f"This computer last saw release {cached.generation}, and the signing keys may have changed"
        " since then. The older releases must be verified too."
    )
    chain = ReleaseChain(signers)
    for start in range(first_missed, first_recent, MAX_SCANNED_GENERATIONS):
        generations = range(start, min(start + MAX_SCANNED_GENERATIONS, first_recent))
        report_verification(generations, latest.generation)
        # Whoever can write to the site chooses the latest number, but cannot extend the chain.
        if not chain.extend(fetch_numbered_releases(site, generations)):
            break
    chain.extend(recent)
    return chain


def report_verification(generations: range, latest_generation: int) -> None:
    """Tell the operator which releases are being verified, because each takes two requests."""
    report_progress(
        f"Verifying releases {generations[0]} to {generations[-1]} of {latest_generation}."
    )


def report_progress(message: str) -> None:
    """Print a message on standard error, where it does not mix with the output of `--json`."""
    print(message, file=sys.stderr)


def fetch_numbered_releases(site: ReleaseSite, generations: range) -> list[UnverifiedRelease]:
    """Return the releases with these numbers that the site has, together with a signature."""
    releases = []
    for generation in generations:
        path = get_release_path(generation)
        file = site.read(path, MAX_RELEASE_BYTES)
        if not file:
            continue
        signature = site.read(get_signature_path(generation), MAX_SIGNATURE_BYTES)
        if signature:
            source = f"{site.location}/{path}"
            releases.append(UnverifiedRelease(generation, source, file.data, signature.data))
    return releases


def parse_agent_version(code: bytes) -> tuple[int, ...]:
    """Return the numbers in an agent's `__version__`, or () if the agent has no version."""
    match = AGENT_VERSION_PATTERN.search(code)
    return tuple(map(int, match.groups())) if match else ()


def is_agent_downgrade(site: ReleaseSite, before: Release, code: bytes) -> bool:
    """Return whether the agent `code` has a lower version than the agent of the current release."""
    if before.agent_file.sha256 == sha256(code).hexdigest():
        return False
    current = site.read(get_agent_path(before.agent_file.sha256), MAX_AGENT_BYTES)
    return current is not None and parse_agent_version(code) < parse_agent_version(current.data)


# ---- The local cache


def load_cached_release(state_dir: Path | None) -> Release | None:
    """Return the release cached in the local state directory, or None if there is none."""
    file = state_dir / CACHED_RELEASE_FILE if state_dir else None
    if file is None or not file.exists():
        return None
    return deserialize_release(file.read_bytes(), str(file))


def cache_release(state_dir: Path | None, signed: SignedRelease) -> None:
    """Save a release in the local state directory, and follow any rotations of the cluster key.

    Versions up to 0.17.1 could publish a new key in a release, encrypted with the one before it.
    """
    if state_dir is None:
        return
    key_file = state_dir / "cluster.key"
    for release in signed.new_releases:
        key = decrypt_text(release.cluster_key, key_file) if release.cluster_key else None
        if key:
            write_key_file(key_file, key)
    write_atomically(state_dir / CACHED_RELEASE_FILE, signed.data, directory_mode=0o700)


def fetch_and_cache_release(
    site: ReleaseSite, state_dir: Path | None, key: Path
) -> SignedRelease | None:
    """Fetch, verify and locally cache the site's newest release, or return None if there is none.

    If no release is cached yet, the operator's `key` is the only trusted signer.
    """
    cached = load_cached_release(state_dir)
    latest = fetch_latest_release(site, cached, format_allowed_signers([read_public_key(key)]))
    if latest and latest.new_releases:
        cache_release(state_dir, latest)
    return latest


# ---- Publishing


@dataclass(frozen=True)
class Publication:
    """The result of publishing. `before` and `after` are the same if nothing had to change."""

    before: SignedRelease | None
    after: SignedRelease
    # These lines name the service's files and secrets that have changed.
    file_changes: tuple[str, ...] = ()


def publish_release(
    site: ReleaseSite,
    before: SignedRelease | None,
    wanted: Release,
    *,
    key: Path,
    now: float,
    code: bytes | None = None,
    files: Mapping[str, bytes] = {},
    folder: Path | None = None,
    installed_signer: str = "",
    report: UploadReporter = ignore_progress,
) -> Publication:
    """Sign and upload `wanted` as the next release, and restore any files that the site lacks.

    `before` is the current release; if `wanted` changes nothing in it, nothing is signed. `code` is
    the agent if it may be new, and `files` are other downloads by site path. Progress is saved in
    the state directory `folder` so that an interrupted publication can resume. `installed_signer`
    is a line that the nodes have in `allowed_signers`, although `before` lacks it.

    Raise `CommandError` if the release is invalid, signing fails, or another operator published
    first.
    """
    if before and is_already_published(before, wanted, now):
        upload_changed_files(site, files, report)
        upload_changed_files(site, collect_companion_files(before, code))
        return Publication(before, before)
    if before:
        validate_next_release(before.release, wanted)
    validate_expiry_times(wanted, now)
    last_generation = before.release.generation if before else 0
    after = load_pending_publication(site, folder, wanted, last_generation)
    if after is None:
        after = sign_release(site, wanted, last_generation, key=key, now=now)
    signers = (before.release if before else wanted).allowed_signers + installed_signer
    if find_signature_error(after.data, after.signature, signers):
        raise CommandError(format_signer_error(signers, key))
    if folder:
        pending = {"release": after.data.decode(), "signature": after.signature.decode()}
        write_json(folder / PENDING_PUBLICATION_FILE, pending, directory_mode=0o700)
    # The files must be on the site before a node can see the release that refers to them.
    upload_changed_files(site, files, report)
    upload_release(site, after, before, code)
    upload_changed_files(site, collect_companion_files(after, code))
    if folder:
        (folder / PENDING_PUBLICATION_FILE).unlink(missing_ok=True)
    return Publication(before, after)


def sign_release(
    site: ReleaseSite, wanted: Release, last_generation: int, *, key: Path, now: float
) -> SignedRelease:
    """Give a release the next free generation number and a timestamp, and sign it with `key`.

    A cluster that has no ID yet gets a random one.
    """
    generation = find_next_generation(site, last_generation)
    wanted = set_signers(
        wanted, parse_allowed_signers(wanted.allowed_signers), secrets.token_hex(8)
    )
    wanted = wanted._replace(generation=generation, published=format_utc(now))
    data = validate_and_serialize_release(wanted)
    return SignedRelease(wanted, data, None, sign_data(key, data), (wanted,))


def load_pending_publication(
    site: ReleaseSite, state_dir: Path | None, wanted: Release, last_generation: int
) -> SignedRelease | None:
    """Return the signed release that an interrupted publication saved, if it can be resumed.

    Return None if there is none, if it differs from `wanted`, or if its generation number is taken.
    """
    if state_dir is None:
        return None
    path = state_dir / PENDING_PUBLICATION_FILE
    if not path.exists():
        return None
    try:
        pending = read_json_object(path)
        data = str(pending.get("release")).encode()
        signature = str(pending.get("signature")).encode()
        release = deserialize_release(data, str(path))
    except CommandError:  # Another version of this command wrote the file.
        return None
    # Signing added a cluster ID, a generation and a timestamp, which must not count as differences.
    cluster_id = parse_cluster_id(release.allowed_signers)
    expected = set_signers(wanted, parse_allowed_signers(wanted.allowed_signers), cluster_id)
    expected = expected._replace(generation=release.generation, published=release.published)
    if release.generation <= last_generation or not is_same_release(release, expected):
        return None
    uploaded_signature = site.read(get_signature_path(release.generation), MAX_SIGNATURE_BYTES)
    if uploaded_signature is not None and uploaded_signature.data != signature:
        return None
    return SignedRelease(release, data, None, signature, (release,))


def is_already_published(before: SignedRelease, wanted: Release, now: float) -> bool:
    """Return whether the site's current release equals `wanted`, ignoring expired settings."""
    is_same = is_same_release(
        drop_expired_directives(before.release, now), drop_expired_directives(wanted, now)
    )
    return is_same and before.etag is not None and not before.is_displaced


def find_next_generation(site: ReleaseSite, last_generation: int) -> int:
    """Return the first generation after `last_generation` that has no signature on the site."""
    for generation in range(last_generation + 1, last_generation + MAX_SCANNED_GENERATIONS):
        if site.read(get_signature_path(generation), MAX_SIGNATURE_BYTES) is None:
            return generation
    raise CommandError(
        "Cannot publish, because interrupted uploads have left too many unfinished releases on"
        f" {site.location} (the limit is {MAX_SCANNED_GENERATIONS}). In bootstrap/releases, delete"
        f" the directories whose number is greater than {last_generation}, then try again."
    )


def upload_release(
    site: ReleaseSite, signed: SignedRelease, before: SignedRelease | None, code: bytes | None
) -> None:
    """Upload the agent and the signature, and then swap in `release.json`.

    Uploading the signature reserves the generation number. The release's numbered copy is written
    only after the swap, so that readers never find an abandoned release in the history. Raise
    `CommandError` if another operator publishes at the same time.
    """
    release = signed.release
    if before is None and any(map(NUMBERED_RELEASE_PATTERN.fullmatch, site.list_checksums())):
        raise CommandError(
            f"{site.location} has earlier releases, but neither the site nor this computer has the"
            f" current one. A first release would give the cluster a new ID. {RECOVER_HINT}"
        )
    agent_path = get_agent_path(release.files[AGENT_FILE_NAME].sha256)
    signature_path = get_signature_path(release.generation)
    previous_paths = [get_release_path(before.release.generation)] if before else []
    # An interrupted attempt may have uploaded some of the files already.
    site_checksums = fetch_checksums(site, [agent_path, signature_path, *previous_paths])
    if code is not None and find_outdated_files({agent_path: code}, site_checksums):
        site.write(agent_path, code)
    lacks_signature = find_outdated_files({signature_path: signed.signature}, site_checksums)
    if lacks_signature and not site.compare_and_swap(signature_path, signed.signature, None):
        raise CommandError(f"{site.location}: {CONCURRENT_PUBLISH_MESSAGE}")
    if before and get_release_path(before.release.generation) not in site_checksums:
        site.compare_and_swap(get_release_path(before.release.generation), before.data, None)
    expected_etag = before.etag if before else None
    if not site.compare_and_swap(CURRENT_RELEASE_PATH, signed.data, expected_etag):
        raise CommandError(f"{site.location}: {CONCURRENT_PUBLISH_MESSAGE}")


def upload_changed_files(
    site: ReleaseSite, files: Mapping[str, bytes], report: UploadReporter = ignore_progress
) -> None:
    """Upload the files that are missing or different on the site, so a repeated call resumes."""
    checksums = fetch_checksums(site, files)

    def finish_if_quick(name: str) -> int:
        """Return the size of a file that has yet to be uploaded, or else 0."""
        if name in checksums and checksums[name] == compute_md5(files[name]):
            return 0
        if isinstance(files, EncryptedVersion):
            # A file that is there but differs is being repaired, and must come from this computer.
            source = None if name in checksums else files.find_earlier_copy(name)
            if source and site.copy(source, name):
                return 0
        size_bytes = len(files[name])
        if size_bytes > MAX_PARALLEL_UPLOAD_BYTES:
            return size_bytes
        site.write(name, files[name])
        return 0

    if isinstance(files, EncryptedVersion):
        sizes = dict(zip(files, map_in_parallel(finish_if_quick, files), strict=True))
    else:
        sizes = {name: finish_if_quick(name) for name in files}
    total_bytes = sum(sizes.values())
    finished_bytes = 0

    def report_file_progress(sent_bytes: int, _size_bytes: int) -> None:
        report(finished_bytes + sent_bytes, total_bytes)

    for name in filter(sizes.get, sizes):
        report(finished_bytes, total_bytes)
        site.write(name, files[name], report_file_progress)
        finished_bytes += sizes[name]


def fetch_checksums(site: ReleaseSite, names: Iterable[str]) -> Mapping[str, bytes]:
    """Return the MD5 digests of these files. The whole site has every earlier version too."""
    prefixes = {name.rpartition("/")[0] + "/" if name.count("/") > 1 else name for name in names}
    listings = map_in_parallel(site.list_checksums, prefixes)
    holders = {name: listing for listing in listings for name in listing}
    return LazyMapping(holders, lambda name: holders[name][name])


def map_in_parallel[ResultT](task: Callable[[str], ResultT], names: Iterable[str]) -> list[ResultT]:
    """Return the result of a task for each name. After an error, no further task begins."""
    with ThreadPoolExecutor(PARALLEL_REQUESTS) as pool:
        return list(pool.map(task, names))


def erase_public_setup_files(site: ReleaseSite) -> None:
    """Empty the unencrypted setup files that versions up to 0.17.1 have left on a site.

    Unlike a deletion, an empty file also reaches a web server to which the site is copied.
    """
    checksums = site.list_checksums(PUBLIC_SETUP_PREFIX)
    empty_files = {name: b"" for name in checksums if name.startswith(PUBLIC_SETUP_PREFIX)}
    for name in find_outdated_files(empty_files, checksums):
        site.write(name, b"")


def collect_companion_files(signed: SignedRelease, code: bytes | None) -> dict[str, bytes]:
    """Return the files that accompany `release.json` on the site, by path, with the agent if given.

    Nodes that missed a release fetch its numbered copy. The unnumbered paths serve people and
    first boots.
    """
    release = signed.release
    files = {
        get_agent_path(release.files[AGENT_FILE_NAME].sha256): code,
        f"bootstrap/{AGENT_FILE_NAME}": code,
        "bootstrap/nodes_info.json": format_json(release.nodes).encode(),
        get_release_path(release.generation): signed.data,
        CURRENT_SIGNATURE_PATH: signed.signature,
    }
    return {path: data for path, data in sorted(files.items()) if data}


def download_version_files(
    site: ReleaseSite, application: PublishedVersion, key_files: Sequence[Path]
) -> Mapping[str, bytes]:
    """Download and decrypt the version's files, or return {} if any is missing or corrupt.

    The first key must decrypt the list of files. Each file may be encrypted with any of the keys.
    """
    digests = parse_checksums(decrypt_checksums(application, key_files[0])[1])
    setup = SpooledFiles()

    def download(name: str) -> bool:
        path = get_version_file_path(application, name)
        if encrypted := site.read(path, PART_BYTES + ENCRYPTION_OVERHEAD_BYTES):
            for key_file in key_files:
                content = run_openssl_enc("-d", key_file, encrypted.data).stdout
                if sha256(content).hexdigest() == digests[name]:
                    setup.add(name, [content])
                    return True
        return False

    if not all(map_in_parallel(download, digests)):
        return {}
    setup.extents = {name: setup.extents[name] for name in digests}  # Nodes run the first file.
    return setup


def find_outdated_files(
    files: Mapping[str, bytes], site_checksums: Mapping[str, bytes]
) -> list[str]:
    """Return the paths of the files whose MD5 digest on the site is missing or different."""
    return [
        name
        for name, data in files.items()
        if name not in site_checksums or site_checksums[name] != compute_md5(data)
    ]


def compute_md5(data: bytes) -> bytes:
    """Return the MD5 digest, which Azure Storage keeps for each blob, to detect changes."""
    return md5(data, usedforsecurity=False).digest()


# ---- A site in a local directory


def is_published_file(path: Path) -> bool:
    """Return whether a path is a file for the nodes. Only the operator's own may be hidden."""
    is_from_operator = path.match("bootstrap/application/*/*") or path.match("bootstrap/setup/*/*")
    if path.name.startswith(".") and (path.suffix == STAGED_SUFFIX or not is_from_operator):
        return False
    return path.is_file()


@dataclass(frozen=True)
class DirectorySite:
    """A release site in a local directory that a web server serves. Methods raise `OSError`."""

    path: Path

    @property
    def location(self) -> str:
        """The directory's path, for use in messages."""
        return str(self.path)

    def read(self, name: str, limit_bytes: int) -> SiteFile | None:
        """Return a file's content with its MD5 digest as the ETag, or None if it does not exist."""
        try:
            with (self.path / name).open("rb") as file:
                data = file.read(limit_bytes + 1)
        except FileNotFoundError:
            return None
        if len(data) > limit_bytes:
            raise CommandError(
                f"{self.path / name} is larger than the limit of {limit_bytes} bytes, so it cannot"
                " be part of a valid release. Find out who wrote the file."
            )
        return SiteFile(data, compute_md5(data).hex())

    def compare_and_swap(self, name: str, data: bytes, tag: str | None) -> bool:
        """Replace a file only if its ETag is still `tag`, and return whether that succeeded.

        If `tag` is None, create the file.
        """
        if tag is None:
            return (
                create_atomically(self.path / name, data) or (self.path / name).read_bytes() == data
            )
        with hold_file_lock(self.path / "bootstrap" / ".lock", CONCURRENT_PUBLISH_MESSAGE):
            current = self.read(name, MAX_RELEASE_BYTES)
            if current is None or current.etag != tag:
                return False
            self.write(name, data)
            return True

    def write(self, name: str, data: bytes, report: UploadReporter = ignore_progress) -> None:
        """Create or overwrite a file atomically."""
        write_atomically(self.path / name, data)
        report(len(data), len(data))

    def copy(self, source: EarlierCopy, name: str) -> bool:
        """Copy a file within the site if it has the expected header and size. Return whether so."""
        path = self.path / source.path
        if not path.is_file() or path.stat().st_size != source.size_bytes:
            return False
        data = path.read_bytes()
        if is_expected := data.startswith(source.header):
            self.write(name, data)
        return is_expected

    def list_checksums(self, prefix: str = "bootstrap/") -> Mapping[str, bytes]:
        """Return the MD5 digest of every published file at or below `prefix`, by relative path.

        A file is read only when its digest is needed, because every earlier version is there too.
        """
        files = filter(is_published_file, [self.path / prefix, *(self.path / prefix).rglob("*")])
        names = (file.relative_to(self.path).as_posix() for file in files)
        return LazyMapping(names, lambda name: compute_md5((self.path / name).read_bytes()))
