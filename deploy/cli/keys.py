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


@click.group("keys")
def keys_command() -> None:
    """Manage the signing keys and the cluster key."""


@keys_command.command("add")
@click.argument("file", type=PATH_TYPE)
@release_options
def keys_add_command(session: ClusterSession, file: Path) -> None:
    """Allow the public key in FILE to sign releases."""
    public_key = read_public_key(file)
    execute_request(session, ChangeRequest(lambda release: add_signer(release, public_key)))


@keys_command.command("remove")
@click.argument("file", type=PATH_TYPE)
@release_options
def keys_remove_command(session: ClusterSession, file: Path) -> None:
    """Stop accepting releases signed by the public key in FILE."""
    public_key = read_public_key(file)
    execute_request(session, ChangeRequest(lambda release: remove_signer(release, public_key)))


@keys_command.command("rotate")
@release_options
def keys_rotate_command(session: ClusterSession) -> None:
    """Give all nodes a new cluster key, encrypted with the old one.

    Use this for routine rotation only: anyone who has the old key and can read the web site can
    decrypt the new key. After a leak, copy a new key to each node by hand, or recreate the cluster.
    """
    state = StateDir(session.state_dir)
    if state.read_key() is None:
        raise CommandError(f"{state.key_file}: not there: copy it from the computer that has it.")

    new_key = secrets.token_hex(32)
    execute_request(
        session, ChangeRequest(lambda release: rotate_cluster_key(release, new_key, state.key_file))
    )
