"""The `keys replace` command, which locks out everyone who has an earlier cluster key."""

import json

import click

from deploy.cli.cluster_selection import release_options
from deploy.operations.apply_release import EXIT_NOT_APPLIED, ClusterSession
from deploy.operations.replace_key import replace_cluster_key

REPLACEMENT_NOTICE = """\
Whoever had the old key may still have other access. Change these yourself:
  - Every secret and the web hook's URL, because the old key decrypts earlier releases. Change
    each one where it was issued, and then run `active-passive publish --config cluster.toml`.
  - SSH logins on the nodes, and roles in Azure. Anyone with root on a node can read the new key.
The other operators get the new key with `active-passive recover ADDRESS`."""


@click.command("replace")
@release_options
def keys_replace_command(session: ClusterSession) -> None:
    """Replace a cluster key that someone else may have.

    Use `keys replace` after the cluster key has leaked, a computer was lost, or an operator has
    left. It adds a new key to the nodes over SSH, encrypts the web hook, the secrets and the
    application's files with that key, and then removes the old keys from the nodes.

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
