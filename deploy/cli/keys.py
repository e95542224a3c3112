"""The `keys` commands, which manage the signing keys and the cluster key."""

import secrets
from pathlib import Path

import click

from deploy import CommandError
from deploy.cli.cluster_selection import release_options
from deploy.cli.options import PATH_TYPE
from deploy.operations.apply_release import ChangeRequest, ClusterSession, execute_request
from deploy.release.edit import (
    add_signer,
    remove_signer,
    rotate_cluster_key,
)
from deploy.release.signing import read_public_key
from deploy.state_dir import StateDir
from deploy.status.fetch import load_cluster_endpoints
from deploy.status.heartbeat_size import validate_room_for_key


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
@click.argument("file", type=PATH_TYPE)
@release_options
def keys_remove_command(session: ClusterSession, file: Path) -> None:
    """Revoke an operator's permission to change the cluster.

    FILE is the operator's public SSH key, such as id_ed25519.pub. After `keys remove`, the nodes
    reject new releases that are signed with this key. The last signing key cannot be removed.
    """
    public_key = read_public_key(file)
    execute_request(session, ChangeRequest(lambda release: remove_signer(release, public_key)))


@keys_command.command("rotate")
@release_options
def keys_rotate_command(session: ClusterSession) -> None:
    """Replace the cluster key on all nodes.

    `keys rotate` generates a new cluster key, and sends it to the nodes encrypted with the old key.
    Do not use this command after the old key has leaked: anyone who has the old key and can read
    the release web site can decrypt the new key. For a leaked key, follow docs/security.md instead.
    """
    state = StateDir(session.state_dir)
    if state.read_key() is None:
        raise CommandError(
            f"The cluster key file {state.key_file} does not exist. Copy it from the computer on"
            " which the cluster was created."
        )
    validate_room_for_key(load_cluster_endpoints(session.state_dir))

    new_key = secrets.token_hex(32)
    execute_request(
        session, ChangeRequest(lambda release: rotate_cluster_key(release, new_key, state.key_file))
    )
