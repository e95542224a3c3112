"""The `publish` command, which releases this checkout's agent to a cluster or a directory."""

from pathlib import Path

import click

from deploy import CommandError
from deploy.cli.cluster_selection import (
    CLUSTER_ENV_VAR,
    CLUSTER_OPTION_HELP,
    resolve_cluster,
    select_cluster_for_publish,
)
from deploy.cli.options import PATH_TYPE, key_option
from deploy.cluster.settings import SETTINGS_FILE
from deploy.operations.apply_release import ClusterSession, OperatorSession
from deploy.operations.publish import publish_to_cluster, publish_to_directory
from deploy.release.publish import DirectorySite
from deploy.state_dir import StateDir

UPLOAD_REMINDER = (
    "The nodes of {} get releases from its storage account: copy these files there before the next"
    " order."
)


@click.command("publish")
@click.option(
    "--to",
    "directory",
    type=PATH_TYPE,
    help="Publish to this folder of a web server.  [the cluster's web site]",
)
@click.option("--cluster", envvar=CLUSTER_ENV_VAR, metavar="NAME|FOLDER", help=CLUSTER_OPTION_HELP)
@click.option("--nodes-info", type=PATH_TYPE, help="File with new node addresses and their order.")
@click.option(
    "--config",
    type=PATH_TYPE,
    help="Settings file to apply to running nodes, for example setup, pause_seconds and notify. "
    f" [{SETTINGS_FILE}, for a first release and with --to]",
)
@click.option(
    "--installed",
    is_flag=True,
    help="With --config: you have already installed this application version on the nodes.",
)
@key_option
@click.option("--json", "as_json", is_flag=True, help="Print the result as JSON.")
def publish_command(
    directory: Path | None,
    cluster: str | None,
    nodes_info: Path | None,
    config: Path | None,
    *,
    installed: bool,
    key: str,
    as_json: bool,
) -> None:
    """Publish a new agent or application version to the nodes.

    The command returns once all nodes have received the release. They then update one at a time,
    and `status` shows their progress. The order of preference, drained nodes and other changes made
    by commands are kept. To replace a node, give its new addresses in --nodes-info. To downgrade,
    publish from an older checkout.

    A new application version is rolled out node by node, and the command waits until that is
    finished. After Ctrl-C, the rollout continues on the nodes.

    The exit code is 0 if every reachable node has received the release, 1 if one has not in time,
    and 2 on an error.
    """
    if installed and (directory or not config):
        raise CommandError("--installed: use it with --config, whose `setup` names the files.")
    if directory:
        state_dir = resolve_cluster(cluster, allow_new=True) if cluster else None
        site = DirectorySite(directory)
        publish_to_directory(OperatorSession(key, as_json), site, state_dir, nodes_info, config)
        if state_dir and StateDir(state_dir).read_endpoints_or_empty().get("storage"):
            click.echo(UPLOAD_REMINDER.format(state_dir.name), err=True)
    else:
        session = ClusterSession(key, as_json, select_cluster_for_publish(cluster, config))
        publish_to_cluster(session, nodes_info, config, installed=installed)
