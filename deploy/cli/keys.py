"""The `keys` commands, which manage the signing keys and the cluster key."""

import json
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
from deploy.operations.keys.replace_key import replace_cluster_key
from deploy.release.edit import (
    add_signer,
    find_signer,
    remove_signer,
)
from deploy.release.signing import read_public_key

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


class KeysGroup(click.Group):
    """The `keys` commands, with advice for those who look for `keys rotate`."""

    def resolve_command(
        self, ctx: click.Context, args: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        """Return the subcommand that the arguments name, or raise `CommandError` for `rotate`."""
        if args[0] == "rotate":
            raise CommandError(
                "`keys rotate` was removed, because anyone who had the old cluster key could"
                " decrypt the new one. Run `active-passive keys replace` instead."
            )
        return super().resolve_command(ctx, args)


@click.group("keys", cls=KeysGroup)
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
    election. To end that, run `keys replace` next.
    """
    file = parse_path(name)
    public_key = read_public_key(file) if file.exists() or file.suffix == ".pub" else ""

    def remove_key(release: Release) -> Release:
        return remove_signer(release, public_key or find_signer(release, name))

    execute_request(session, ChangeRequest(remove_key, list_notices=lambda *_: [REMOVAL_NOTICE]))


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
