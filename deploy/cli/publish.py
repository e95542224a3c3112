"""The `publish` command, which releases this checkout's agent to a cluster or a directory."""

from contextlib import ExitStack
from pathlib import Path

import click

from deploy import LAB_STATE_DIR, CommandError
from deploy.cli.cluster_selection import (
    CLUSTER_ENV_VAR,
    resolve_cluster_for_directory,
    select_cluster_for_publish,
)
from deploy.cli.options import PATH_TYPE, key_option, no_wait_option
from deploy.cluster.settings import SETTINGS_FILE, find_settings_file
from deploy.operations.change.apply_release import (
    ClusterSession,
    OperatorSession,
    require_root_for_lab,
)
from deploy.operations.lab.new_release import adapt_settings_to_lab, prepare_lab_for_version
from deploy.operations.lab.project import find_file_for_lab
from deploy.operations.publish.dry_run import use_copy_of_state
from deploy.operations.publish.to_cluster import (
    PublishOptions,
    load_validated_settings,
    publish_to_cluster,
)
from deploy.operations.publish.to_directory import publish_to_directory
from deploy.release.site_releases import DirectorySite


@click.command("publish")
@click.option(
    "--to",
    "directory",
    type=PATH_TYPE,
    help="Write the release to this directory, which your own web server serves, and do not wait"
    " for the nodes. Later commands such as `drain` also write there. By default, the"
    " release is uploaded to the release web site.",
)
@click.option(
    "--cluster",
    envvar=CLUSTER_ENV_VAR,
    metavar="NAME|DIRECTORY",
    help=f"Name or state directory of the cluster. Default: {CLUSTER_ENV_VAR}, the running lab, the"
    " cluster named in the settings file, or the only cluster that this computer manages. If both"
    " the lab and another cluster could be meant, the command asks, or fails without a terminal."
    " With --to, the command never falls back to the lab or to the only cluster.",
)
@click.option(
    "--nodes-info",
    type=PATH_TYPE,
    help="JSON file with new addresses for the nodes, listed in order of preference. A first"
    " release with --to uses the nodes that `user-data` was given, or else nodes_info.json.",
)
@click.option(
    "--config",
    type=PATH_TYPE,
    help="Settings file to apply to the cluster, including the service that it describes. Default:"
    f" {SETTINGS_FILE}, if it exists.",
)
@click.option(
    "--dry-run",
    is_flag=True,
    help="Print what would change, and change nothing in the cluster or on this computer.",
)
@click.option(
    "--downgrade",
    is_flag=True,
    help="Allow the agent of this installation to replace a newer one.",
)
@click.option(
    "--installed",
    is_flag=True,
    help="Tell the nodes that your service is already installed, so that they do not run its"
    " setup script. Use this if you have installed the new version yourself.",
)
@click.option(
    "--strict",
    is_flag=True,
    help="For pipelines: publish nothing if no node answers, if a stop, maintenance or a switchover"
    " holds rollouts back, if all standbys are drained, or if the nodes' agent would change.",
)
@no_wait_option
@key_option
@click.option("--json", "as_json", is_flag=True, help="Print the result as JSON.")
def publish_command(
    directory: Path | None,
    cluster: str | None,
    nodes_info: Path | None,
    config: Path | None,
    *,
    dry_run: bool,
    downgrade: bool,
    installed: bool,
    strict: bool,
    no_wait: bool,
    key: str,
    as_json: bool,
) -> None:
    """Roll out a new agent, new settings or a service version.

    `publish` creates a signed release that contains the cluster agent from your checkout of this
    project. The nodes install that agent one at a time. To go back to an older agent, run `publish
    --downgrade` from the older checkout.

    The release also has the settings in cluster.toml, and the version of your service that the file
    describes. The nodes install the new version one at a time. If you press Ctrl-C, the rollout
    continues on the nodes.

    Publishing does not undo earlier commands such as `order` or `drain`. After you have replaced a
    node's VM, publish its new addresses with --nodes-info.

    `publish` waits until the agent and the version have passed their trials, and clients are
    served. It then exits with code 0. Nodes that are down or drained are named, and not waited for.
    The exit code is 1 if the release is published, but has failed or was not seen to take effect.
    It is 2 on any other error, such as a file with a change that only `azure up` can apply.
    """
    file = find_settings_file(config)
    if installed and (directory or not file):
        raise CommandError(
            "--installed requires a settings file that lists your setup script in `setup`, and"
            " cannot be combined with --to."
        )
    if strict and directory:
        raise CommandError(
            "--strict cannot be combined with --to, which does not wait for the nodes. If your web"
            " server serves the directory, omit --to: `publish` writes there once you have used it."
        )
    if strict and installed:
        raise CommandError(
            "--strict cannot be combined with --installed, because such a version has no trial."
            " Omit one of the two options."
        )
    options = PublishOptions(
        load_validated_settings(file),
        file,
        nodes_info,
        is_installed=installed,
        is_key_trusted=bool(cluster),
        is_strict=strict,
        is_config_named=bool(config),
        may_downgrade=downgrade,
        is_dry_run=dry_run,
        should_wait=not no_wait,
    )
    if directory:
        state_dir = resolve_cluster_for_directory(cluster, file) if cluster else None
    else:
        state_dir = select_cluster_for_publish(cluster, config)
        if state_dir == LAB_STATE_DIR:
            options = adapt_options_to_lab(options, config)
    with ExitStack() as copies:
        if dry_run:
            state_dir = copies.enter_context(use_copy_of_state(state_dir, options.settings.name))
        if directory:
            site = DirectorySite(directory)
            publish_to_directory(OperatorSession(key, as_json), site, state_dir, options)
        elif state_dir:
            publish_to_cluster(ClusterSession(key, as_json, state_dir), options)


def adapt_options_to_lab(options: PublishOptions, config: Path | None) -> PublishOptions:
    """Return the options for publishing to the running lab, given the value of --config."""
    require_root_for_lab(LAB_STATE_DIR)
    if not find_file_for_lab(config):
        return options
    options = options._replace(settings=adapt_settings_to_lab(options.settings))
    return (
        options if options.is_dry_run else options._replace(prepare_nodes=prepare_lab_for_version)
    )
