"""The `keys` commands, which manage the signing keys and the cluster key."""

import secrets
from pathlib import Path

import click

from deploy import CommandError
from deploy.cli.cluster_selection import release_options
from deploy.cli.options import parse_path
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
    """Say who may sign releases, and replace the cluster's key."""


@keys_command.command("add")
@click.argument("file", type=parse_path)
@release_options
def keys_add_command(caller: ClusterSession, file: Path) -> None:
    """Let the owner of the public key in FILE sign releases, too."""
    public = read_public_key(file)
    execute_request(caller, ChangeRequest(lambda release: add_signer(release, public)))


@keys_command.command("remove")
@click.argument("file", type=parse_path)
@release_options
def keys_remove_command(caller: ClusterSession, file: Path) -> None:
    """Let the owner of the public key in FILE sign no more releases."""
    public = read_public_key(file)
    execute_request(caller, ChangeRequest(lambda release: remove_signer(release, public)))


@keys_command.command("rotate")
@release_options
def keys_rotate_command(caller: ClusterSession) -> None:
    """Give all nodes a new cluster key, encrypted with the old one.

    Who knows the old key and can read the web site knows the new one: this is for routine. After a
    leak bring a new key to each node by hand, or make the cluster anew.
    """
    state = StateDir(caller.state_dir)
    if state.read_key() is None:
        raise CommandError(f"{state.key_file}: not there: copy it from the computer that has it.")

    new_key = secrets.token_hex(32)
    execute_request(
        caller, ChangeRequest(lambda release: rotate_cluster_key(release, new_key, state.key_file))
    )
