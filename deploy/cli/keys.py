"""The `keys` commands, which manage the signing keys and the cluster key."""

import json
import secrets
from pathlib import Path

import click

from agent.config.release import Release
from deploy import CommandError
from deploy.cli.cluster_selection import release_options
from deploy.cli.options import PATH_TYPE, parse_path
from deploy.operations.change.apply_release import (
    EXIT_NOT_APPLIED,
    ChangeRequest,
    ClusterSession,
    execute_request,
)
from deploy.operations.change.release_site import open_release_site
from deploy.operations.keys.replace_key import replace_cluster_key
from deploy.release.edit import (
    add_signer,
    find_signer,
    remove_signer,
    rotate_cluster_key,
)
from deploy.release.publish import read_unverified_release
from deploy.release.signing import RECOVER_HINT, compute_key_fingerprint, read_public_key
from deploy.state_dir import StateDir
from deploy.status.judging.heartbeat_size import validate_room_for_key
from deploy.status.judging.running_cluster import fetch_known_nodes
from deploy.status.judging.upgrade_guard import (
    validate_published_agent,
    validate_running_agents,
)
from deploy.status.reading.fetch import load_cluster_endpoints

REMOVAL_NOTICE = (
    "If the removed operator had the cluster key or an SSH login, remove the login from the nodes,"
    " and then run `active-passive keys replace`. Until then, that operator can decrypt secrets."
)
REPLACEMENT_NOTICE = """\
Whoever had the old key may still have other access. Change these yourself:
  - Every secret and the webhook's URL, because the old key decrypts earlier releases. Change
    each one where it was issued, and then run `active-passive publish --config cluster.toml`.
  - SSH logins on the nodes, and roles in Azure. Anyone with root on a node can read the new key.
The other operators get the new key with `active-passive recover ADDRESS`."""


@click.group("keys")
def keys_command() -> None:
    """Manage the signing keys and the cluster key.

    A signing key is an operator's SSH key, and allows that operator to change the cluster. The
    cluster key is the secret with which the nodes authenticate their messages to each other.
    """


@keys_command.command("add")
@click.argument("file", type=PATH_TYPE)
@release_options
def keys_add_command(session: ClusterSession, file: Path) -> None:
    """Allow another operator's SSH key to change the cluster.

    FILE is the operator's public SSH key, such as id_ed25519.pub. After `keys add`, the nodes
    accept releases that are signed with this key.
    """
    public_key = read_public_key(file)
    execute_request(session, ChangeRequest(lambda release: add_signer(release, public_key)))


@keys_command.command("remove")
@click.argument("name", metavar="FILE|NAME")
@release_options
def keys_remove_command(session: ClusterSession, name: str) -> None:
    """Revoke an operator's permission to change the cluster.

    FILE is the operator's public SSH key, such as id_ed25519.pub. If you do not have that file,
    give the NAME at the end of the key, such as bob@laptop. After `keys remove`, the nodes reject
    new releases that are signed with this key. The last signing key cannot be removed.

    An operator who had the cluster key can still decrypt all later secrets and disturb the
    election, even after `keys rotate`. To end that, run `keys replace` next.
    """
    file = parse_path(name)
    public_key = read_public_key(file) if file.exists() or file.suffix == ".pub" else ""

    def remove_key(release: Release) -> Release:
        return remove_signer(release, public_key or find_signer(release, name))

    execute_request(session, ChangeRequest(remove_key, list_notices=lambda *_: [REMOVAL_NOTICE]))


@keys_command.command("rotate")
@release_options
def keys_rotate_command(session: ClusterSession) -> None:
    """Replace the cluster key on all nodes.

    `keys rotate` generates a new cluster key, and sends it to the nodes encrypted with the old key.
    Do not use this command after the old key has leaked: anyone who has the old key and can read
    the release web site can decrypt the new key. For a leaked key, use `keys replace` instead.
    """
    state = StateDir(session.state_dir)
    if state.read_key() is None:
        raise CommandError(f"The cluster key file {state.key_file} does not exist. {RECOVER_HINT}")
    # An older agent may not shorten its heartbeats, which another key could make unreadable.
    validate_running_agents(fetch_known_nodes(session.state_dir))
    with open_release_site(session.state_dir) as site:
        validate_published_agent(site, read_unverified_release(site))
    validate_room_for_key(load_cluster_endpoints(session.state_dir))

    new_key = secrets.token_hex(32)

    def rotate_key(release: Release) -> Release:
        release = rotate_cluster_key(release, new_key, state.key_file)
        if state.is_on_azure:
            # `azure up` needs this proof of the key if the group's tag cannot be updated.
            return release._replace(key_fingerprint=compute_key_fingerprint(new_key))
        return release

    execute_request(session, ChangeRequest(rotate_key))


@keys_command.command("replace")
@release_options
def keys_replace_command(session: ClusterSession) -> None:
    """Replace a cluster key that someone else may have.

    Use `keys replace` after the cluster key has leaked, a computer was lost, or an operator has
    left. It adds a new key to the nodes over SSH, encrypts the webhook, the secrets and the
    service's files with that key, and then removes the old keys from the nodes.

    The cluster keeps serving. If the command is interrupted, run it again. It refuses to work
    unless it can reach a majority of the nodes. Any other node drops out of the cluster until you
    repeat the command, and the exit code is then 1.
    """
    release, problems = replace_cluster_key(session)
    session.echo(REPLACEMENT_NOTICE)
    for problem in problems.values():
        session.echo(f"warning: {problem}")
    if session.as_json:
        result = {
            "cluster": release.cluster,
            "generation": release.generation,
            "done": not problems,
            "nodes": {name: {"why_not": problems.get(name, "")} for name in release.nodes},
        }
        click.echo(json.dumps(result, indent=2))
    click.get_current_context().exit(EXIT_NOT_APPLIED if problems else 0)
