"""Rebuild a cluster's state directory from its running nodes, and install a new signing key."""

import re
from collections.abc import Iterable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from typing import Any, NamedTuple

from agent.config.release import (
    MAX_RELEASE_BYTES,
    Release,
    parse_cluster_id,
    parse_unverified_generation,
)
from agent.config.settings import AgentSettings, build_agent_settings, parse_conf_text
from deploy import CommandError
from deploy.node_programs import node_program
from deploy.operations.change.apply_release import (
    ChangeRequest,
    ClusterSession,
    OperatorSession,
    announce_and_publish,
    require_latest_release,
    wait_and_report,
)
from deploy.operations.change.download_as_node import download
from deploy.operations.change.release_site import open_release_site
from deploy.operations.change.signing_key import read_key_setting, resolve_signing_key
from deploy.operations.nodes.access import NodeAccess, call_nodes, validate_majority
from deploy.publishing import ReleaseChange
from deploy.release.edit import (
    AGENT_FILE_NAME,
    add_signer,
    deserialize_release,
    drop_expired_directives,
    format_key_label,
    is_allowed_signer,
    is_same_cluster,
)
from deploy.release.mirrored_site import MirroredSite
from deploy.release.parts import describe_site_paths
from deploy.release.signing import (
    compute_key_fingerprint,
    find_signing_key,
    format_allowed_signers,
    is_same_key,
    parse_allowed_signers,
    read_public_key,
    write_key_file,
)
from deploy.release.site_directories import find_copies
from deploy.release.site_releases import (
    CURRENT_RELEASE_PATH,
    DirectorySite,
    ReleaseSite,
    SignedRelease,
    get_agent_path,
    get_release_path,
    get_signature_path,
    load_cached_release,
)
from deploy.release.version_encryption import (
    decrypt_checksums,
    get_version_file_path,
    parse_checksums,
)
from deploy.review.cluster.refused_release import Refusal, find_refusal
from deploy.state_dir import CACHED_RELEASE_FILE, StateDir
from deploy.status.judging.running_cluster import fetch_known_nodes
from deploy.util.files import write_atomically
from deploy.util.missing_programs import require_program
lazy from deploy.operations.azure import workflows

DOWNLOAD_TIMEOUT_SECONDS = 10


class RecoveredCluster(NamedTuple):
    """What the nodes of a cluster know about it."""

    access: NodeAccess
    reachable_nodes: list[str]
    release: Release
    release_data: bytes
    key: str
    settings: AgentSettings
    # This is the Azure subscription, which releases leave out, or "" if the nodes do not know it.
    subscription: str

    @property
    def web_site(self) -> str:
        """Return the URL of the web site from which the nodes download releases."""
        return self.settings.bootstrap_url.removesuffix("/bootstrap")

    def build_nodes_info(self) -> dict[str, dict[str, str]]:
        """Return the content of `nodes_info.json`, with the subscription put back in."""
        prefix = f"/subscriptions/{self.subscription}" if self.subscription else ""
        nodes = {name: dict(entry) for name, entry in self.release.nodes.items()}
        for entry in nodes.values():
            if entry["network_interface_id"].lower().startswith("/resourcegroups/"):
                entry["network_interface_id"] = prefix + entry["network_interface_id"]
        return nodes


def inspect_running_cluster(
    session: OperatorSession, destination: str, *, is_on_azure: bool
) -> RecoveredCluster:
    """Read a cluster's newest configuration over SSH, given the [USER@]ADDRESS of any node."""
    user, _, address = destination.rpartition("@")
    entry = {"public_ip": address, "private_ip": ""}
    access = NodeAccess({"the node": entry}, is_on_azure=is_on_azure, user=user)
    first_answer = access.call("the node", node_program.read_configuration)
    if not first_answer["release"]:
        raise CommandError(
            f"{address} has no release of a cluster. Use the address of another node."
        )
    first_release = deserialize_release(first_answer["release"].encode(), address)

    # The given node may have missed a release or a new key.
    access = replace(access, nodes=first_release.nodes)
    answers = call_nodes(session.echo, access, access.nodes, node_program.read_configuration)
    candidates = [(first_release, first_answer)]
    for name, answer in list(answers.items()):
        release = (
            deserialize_release(answer["release"].encode(), name) if answer["release"] else None
        )
        if release and is_same_cluster(release, first_release):
            candidates.append((release, answer))
        else:
            session.echo(f"{name} has no release of this cluster, and is left out.")
            del answers[name]
    release, answer = max(candidates, key=lambda candidate: candidate[0].generation)
    subscription = re.search(r'"/subscriptions/([\w-]+)/', answer["nodes_info"])
    return RecoveredCluster(
        access=access,
        reachable_nodes=list(answers),
        release=release,
        release_data=answer["release"].encode(),
        key=choose_key(release, answer, [answer for _, answer in candidates]),
        settings=build_agent_settings(parse_conf_text(answer["conf"])),
        subscription=subscription[1] if subscription else "",
    )


def choose_key(
    release: Release, holder: Mapping[str, Any], answers: Iterable[Mapping[str, Any]]
) -> str:
    """Return the cluster key that a release names, or else the newest key of its `holder`."""
    for answer in answers:
        for key in answer["keys"]:
            if compute_key_fingerprint(key) == release.key_fingerprint:
                return str(key)
    if not holder["keys"]:
        raise CommandError("The node has no cluster key. Use the address of another node.")
    return str(holder["keys"][-1])


def validate_state_dir_is_free(state: StateDir, cluster: RecoveredCluster) -> None:
    """Raise `CommandError` if the state directory belongs to another cluster of the same name."""
    cached = load_cached_release(state.path)
    if cached and not is_same_cluster(cached, cluster.release):
        raise CommandError(
            f"{state.path} belongs to another cluster that is also named {cached.cluster}. Move"
            " that directory away, and try again."
        )


def require_programs_for_site(state: StateDir, release: Release) -> None:
    """Raise `CommandError` if this computer needs a first copy of the site, but lacks openssl."""
    if release.application and not state.site_dir.is_dir() and not find_copies(state, release):
        require_program("openssl")  # The list of the service's files is encrypted.


def write_state_dir(
    state: StateDir, cluster: RecoveredCluster, endpoints: Mapping[str, str]
) -> Refusal | None:
    """Save the cluster's key, release and addresses, and return any refusal that the nodes report.

    A newer local release and its key are kept, unless the nodes have refused that release.
    """
    state.write_cluster_files(cluster.build_nodes_info(), endpoints)
    refusal = find_refusal(fetch_known_nodes(state.path))
    cached = load_cached_release(state.path)
    last_seen = max(cluster.release.generation, refusal.refused_generation if refusal else 0)
    if cached is None or cached.generation <= last_seen or state.read_key() is None:
        write_key_file(state.key_file, cluster.key)
        write_atomically(state.path / CACHED_RELEASE_FILE, cluster.release_data)
    return refusal


def find_displaced_release(
    site: ReleaseSite, cluster: RecoveredCluster, refusal: Refusal | None
) -> SignedRelease | None:
    """Return the nodes' release if the site has the one that they have refused in its place."""
    current = site.read(CURRENT_RELEASE_PATH, MAX_RELEASE_BYTES) if refusal else None
    if not refusal or not current or current.data == cluster.release_data:
        return None
    if parse_unverified_generation(current.data) != refusal.refused_generation:
        return None
    return SignedRelease(
        cluster.release, cluster.release_data, current.etag, b"", is_displaced=True
    )


@contextmanager
def open_refused_site(
    state: StateDir, cluster: RecoveredCluster, refusal: Refusal | None
) -> Iterator[ReleaseSite | None]:
    """Open the storage account or the directories that have the refused release, if any do."""
    if refusal and state.storage_url:
        with workflows.open_blob_site(state.read_azure_endpoints()) as site:
            yield site if find_displaced_release(site, cluster, refusal) else None
        return
    copies = find_copies(state, cluster.release)
    holders = [copy for copy in copies if find_displaced_release(copy, cluster, refusal)]
    yield MirroredSite(holders, holders) if holders else None


def replace_refused_release(
    session: ClusterSession, cluster: RecoveredCluster, refusal: Refusal
) -> None:
    """Publish the nodes' release again in place of a refused one, if this operator can do that."""
    state = StateDir(session.state_dir)
    with open_refused_site(state, cluster, refusal) as site:
        if site is None:
            return
        key = resolve_signing_key(session.signing_key, state.path)
        if not is_allowed_signer(key, cluster.release.allowed_signers):
            return
        session.echo(
            f"The nodes have refused release {refusal.refused_generation}, so a copy of their"
            f" release {cluster.release.generation} replaces it. If the web site was restored from"
            " a backup, run `active-passive publish` afterwards, which uploads any missing files."
        )
        previous = find_displaced_release(site, cluster, refusal)
        release = drop_expired_directives(cluster.release, session.now())
        announce_and_publish(session, ReleaseChange(site, previous, release, state.path), key)


def restore_site_dir(session: OperatorSession, state: StateDir, cluster: RecoveredCluster) -> None:
    """Copy the current release from the operator's web server, if the site directory lacks it."""
    release = cluster.release
    if not state.site_dir.is_dir():  # The state directory may be a copy from another computer.
        copies = (copy.path for copy in find_copies(state, release))
        state.write_site_dir(next(copies, state.default_site_dir))
    site = DirectorySite(state.site_dir)
    if current := site.read(CURRENT_RELEASE_PATH, MAX_RELEASE_BYTES):
        local_release = deserialize_release(current.data, f"{site.location}/{CURRENT_RELEASE_PATH}")
        is_ahead = local_release.generation > release.generation
        is_foreign = not is_same_cluster(local_release, release)
        if is_ahead or is_foreign or current.data == cluster.release_data:
            return
    site.write(get_release_path(release.generation), cluster.release_data)
    paths = [get_signature_path(release.generation)]
    paths.append(get_agent_path(release.files[AGENT_FILE_NAME].sha256))
    if release.application:
        _, checksums = decrypt_checksums(release.application, state.key_file)
        names = parse_checksums(checksums)
        paths.extend(get_version_file_path(release.application, name) for name in names)
    for path in paths:
        data = download(f"{cluster.web_site}/{path}", DOWNLOAD_TIMEOUT_SECONDS)
        if data is None:
            (name,) = describe_site_paths([f"{cluster.web_site}/{path}"])
            session.echo(
                f"warning: could not download {name}. To write the missing files"
                " again, run `active-passive publish --config cluster.toml`."
            )
            # Without this file, the next command publishes the release again under a new number.
            (site.path / CURRENT_RELEASE_PATH).unlink(missing_ok=True)
            break
        site.write(path, data)
    else:
        site.write(CURRENT_RELEASE_PATH, cluster.release_data)
    session.echo(
        f"This computer publishes releases to {state.site_dir}. Serve that directory at"
        f" {cluster.web_site}/, or copy its files to that web server after each change."
    )


def install_signing_key(
    session: ClusterSession, cluster: RecoveredCluster, refusal: Refusal | None
) -> None:
    """Make the nodes trust the operator's SSH key, publish a release that lists it, and exit."""
    key_path = session.signing_key or read_key_setting(session.state_dir)
    key = find_signing_key(key_path, session.state_dir)
    public_key = read_public_key(key)
    line = format_allowed_signers([public_key], parse_cluster_id(cluster.release.allowed_signers))
    with ExitStack() as stack:
        site = stack.enter_context(open_refused_site(StateDir(session.state_dir), cluster, refusal))
        site = site or stack.enter_context(open_release_site(session.state_dir))
        previous = find_displaced_release(site, cluster, refusal)
        previous = previous or require_latest_release(site, session.state_dir, key)
        outcome = "Your signing key was not installed"
        validate_majority(cluster.release, cluster.reachable_nodes, outcome=outcome)
        names = call_nodes(
            session.echo, cluster.access, cluster.reachable_nodes, node_program.trust_signer, line
        )
        validate_majority(cluster.release, names, outcome=outcome)
        release = add_signer(drop_expired_directives(previous.release, session.now()), public_key)
        change = ReleaseChange(site, previous, release, session.state_dir, installed_signer=line)
        publication = announce_and_publish(session, change, key)
    for name in release.nodes:
        if name not in names:
            session.echo(
                f"warning: {name} does not trust your key, and will reject new releases. When"
                f" {name} can be reached, run this command again."
            )
    signers = parse_allowed_signers(release.allowed_signers)
    if others := [
        format_key_label(other) for other in signers if not is_same_key(other, public_key)
    ]:
        session.echo(
            f"These keys can also sign releases: {', '.join(others)}. If someone else may have the"
            " lost computer, remove its key with `active-passive keys remove NAME`, and then run"
            " `active-passive keys replace`."
        )
    wait_and_report(session, publication, ChangeRequest())
