"""Every verb of `python -m deploy`, in one group."""

import contextlib
import json
import time
from pathlib import Path
from typing import Any

import click
from rich.console import Console

from agent import __version__
from agent.config.keys import read_key
from agent.util.json_codec import to_json, values_by_key
from deploy.cli.azure import azure_command
from deploy.cli.check import check_command
from deploy.cli.cluster_selection import cluster_option
from deploy.cli.drill import drill_command
from deploy.cli.join import join_command
from deploy.cli.lab import lab_command
from deploy.cli.options import (
    all_setting_options,
    key_option,
    parse_duration,
    parse_path,
    setting_options,
)
from deploy.cli.roles import RELEASE_COMMANDS
from deploy.cloud_init import find_omitted_setup_files, render_user_data
from deploy.cluster.nodes_info import read_nodes, read_nodes_info
from deploy.cluster.plan import DEFAULT_NETWORK, build_plan
from deploy.cluster.settings import LOADER_CONF_SETTINGS, load_settings
from deploy.cluster.setup_files import read_setup_files
from deploy.display.history import render_history_table, save_history_plot
from deploy.display.plan import print_plan
from deploy.display.status import print_status_changes, render_status, show_live_status
from deploy.lab import BOOTSTRAP_URL
from deploy.operations.apply_release import resolve_signing_key
from deploy.prove.cli import prove_command
from deploy.release.edit import RELEASE_CLUSTER_SETTINGS, build_agent
from deploy.release.publish import load_cached_release
from deploy.release.signing import format_allowed_signers, read_public_key
from deploy.state_dir import apply_saved_region, get_state_dir
from deploy.status.cluster_view import fetch_cluster_view, poll_cluster_views
from deploy.status.fetch import load_cluster_endpoints
from deploy.status.history import fetch_history
from deploy.util.checkout import DEFAULT_NODES_FILE


@click.group("deploy", context_settings={"help_option_names": ["-h", "--help"]})
@click.version_option(__version__, message="%(version)s")
def root_command() -> None:
    """Keep one of three nodes active, and never two: on Azure, or on this machine."""


azure_command.add_command(prove_command)
for command in (
    azure_command,
    lab_command,
    check_command,
    *RELEASE_COMMANDS,
    drill_command,
    join_command,
):
    root_command.add_command(command)


# ---- Before there is a cluster


@root_command.command("plan")
@all_setting_options
@click.option(
    "--nodes-info", type=parse_path, help="Machines that are there already: their addresses."
)
@click.option("--json", "as_json", is_flag=True, help="The whole plan as JSON.")
def plan_command(
    config: Path | None, nodes_info: Path | None, *, as_json: bool, **options: Any
) -> None:
    """Print what `azure up` would create; needs no sign-in."""
    machines, network = (read_nodes(nodes_info), "") if nodes_info else ((), DEFAULT_NETWORK)
    plan = build_plan(apply_saved_region(load_settings(config, options)), machines, network=network)
    read_setup_files(plan.settings.setup)  # refuses files that no node could have
    if as_json:
        click.echo(json.dumps(plan.to_json(), indent=2))
    else:
        print_plan(plan, Console())


@root_command.command("agent")
def agent_command() -> None:
    """Print this checkout's agent, the one file that nodes run."""
    click.echo(build_agent(), nl=False)


CLUSTER_KEY_HELP = (
    "A file.  [cluster.key in the cluster's state folder, made if missing]  A release.json beside"
    " it says the cluster's name and settings, and whose signatures count; without: your key's."
)


@root_command.command("user-data")
@click.argument("node")
@click.option(
    "--nodes-info",
    type=parse_path,
    default=DEFAULT_NODES_FILE,
    help="The nodes' addresses: a file.",
)
@click.option("--bootstrap-url", default=BOOTSTRAP_URL, show_default=True)
@click.option("--cluster-key", "key_file", type=parse_path, help=CLUSTER_KEY_HELP)
@setting_options("name", *LOADER_CONF_SETTINGS, "setup")
@key_option
def user_data_command(
    node: str,
    nodes_info: Path,
    bootstrap_url: str,
    key_file: Path | None,
    *,
    key: str,
    **options: Any,
) -> None:
    """Print the first-boot document of NODE.

    It contains the cluster's key.

    Settings are those that `publish --to` takes for a first release: of cluster.toml, or the usual.
    """
    given = {name: value for name, value in options.items() if value not in (None, ())}
    state = get_state_dir(load_settings(None, given).name)
    folder = key_file.parent if key_file else state.path
    release = load_cached_release(folder)
    if release:
        known = {name: values_by_key(release.settings)[name] for name in RELEASE_CLUSTER_SETTINGS}
        given = {"name": release.cluster} | known | given
    settings = build_plan(load_settings(None, given)).settings
    files = read_setup_files(settings.setup)
    ours = (
        release.allowed_signers
        if release
        else format_allowed_signers([read_public_key(resolve_signing_key(key, folder))])
    )
    document = render_user_data(
        node,
        read_nodes_info(nodes_info),
        settings,
        bootstrap_url=bootstrap_url,
        cluster_key=read_key(key_file).hex() if key_file else state.ensure_key(),
        allowed_signers=ours,
        setup=files,
    )
    if key_file is None:
        click.echo(f"user-data: the cluster's key is that of {state.key_file}.", err=True)
    if beside := find_omitted_setup_files([document], files):
        urls = (bootstrap_url.rstrip("/") + path.removeprefix("bootstrap") for path in beside)
        click.echo(f"user-data: it has no room for setup; serve {', '.join(urls)}.", err=True)
    click.echo(document.encode(), nl=False)  # bytes: Windows would end its lines in its own way


# ---- A cluster that is there


@root_command.command("status")
@cluster_option
@click.option("--json", "as_json", is_flag=True, help="The same as JSON.")
@click.pass_context
def status_command(context: click.Context, folder: Path, as_json: bool) -> None:
    """Show who is active, and why.

    Exit code 0: exactly one node is active and the load balancer serves it; 3: not so; 2: error.
    """
    view = fetch_cluster_view(load_cluster_endpoints(folder))
    if as_json:
        click.echo(json.dumps(to_json(view), indent=2))
    else:
        Console().print(render_status(view))
    context.exit(0 if view.verdict == "served" else 3)


@root_command.command("watch")
@cluster_option
@click.option("--seconds", type=click.FloatRange(min=0), help="Stop after that many; else Ctrl-C.")
def watch_command(folder: Path, seconds: float | None) -> None:
    """Show `status` live, with the last changes.

    Into a pipe or a file: one line for every change.
    """
    views = poll_cluster_views(load_cluster_endpoints(folder), seconds)
    console = Console()
    with contextlib.suppress(KeyboardInterrupt):
        if console.is_terminal:
            show_live_status(console, views)
        else:
            print_status_changes(views)


@root_command.command("history")
@cluster_option
@click.option(
    "--since", "seconds", type=parse_duration, default="90d", help="How far back: 12h, 1d."
)
@click.option("--json", "as_json", is_flag=True, help="The same as JSON, with all other events.")
@click.option(
    "--picture", "file", type=parse_path, help="Draw the timeline, too: a file, .svg or .png."
)
def history_command(folder: Path, seconds: int, as_json: bool, file: Path | None) -> None:
    """Print each role change: when, from whom to whom, and why.

    It also says how long nobody was active. The nodes remember 90 days.
    """
    now = time.time()
    cluster, since = load_cluster_endpoints(folder), now - seconds
    history = fetch_history(cluster, now)
    if file:
        save_history_plot(history, [node.name for node in cluster.nodes], since, now, file)
    if as_json:
        click.echo(json.dumps(to_json(history.filter_since(since)), indent=2))
    else:
        Console().print(render_history_table(history.filter_since(since)))
