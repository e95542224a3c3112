"""The `plan` command, which previews a cluster without creating it."""

import json
from functools import partial
from pathlib import Path
from typing import Any

import click

from deploy.cli.options import PATH_TYPE, all_setting_options
from deploy.cluster.azure_limits import validate_shared_disk_size, validate_subnet_group
from deploy.cluster.nodes_info import read_nodes
from deploy.cluster.plan import DEFAULT_NETWORK, Node, add_peer_rules, build_plan
from deploy.cluster.service_warnings import get_balancer_address, review_service
from deploy.cluster.settings import load_settings
from deploy.display.console import create_plain_console
from deploy.display.plan import print_plan
from deploy.lab import LOAD_BALANCER_IP
from deploy.operations.change.settings_in_release import validate_planned_settings
from deploy.release.published_secrets import review_secrets
from deploy.release.site_releases import load_cached_release
from deploy.release.version_content import build_version_files
from deploy.state_dir import apply_saved_region, get_state_dir
from deploy.status.judging.running_cluster import RunningCluster


@click.command("plan")
@all_setting_options
@click.option("--nodes-info", type=PATH_TYPE, help="File with the addresses of existing VMs.")
@click.option("--json", "as_json", is_flag=True, help="Print the whole plan as JSON.")
def plan_command(
    config: Path | None, nodes_info: Path | None, *, as_json: bool, **options: Any
) -> None:
    """Print what `azure up` would create, without signing in."""
    existing_nodes: tuple[Node, ...] = ()
    network = DEFAULT_NETWORK
    if nodes_info:
        existing_nodes = read_nodes(nodes_info)
        network = ""
    settings = apply_saved_region(load_settings(config, options))
    plan = build_plan(settings, existing_nodes, network=network)
    if not existing_nodes:
        validate_shared_disk_size(plan)
        validate_subnet_group(plan)
    # The files are read only to validate them.
    build_version_files(plan.settings, partial(click.echo, err=True))
    state = get_state_dir(settings.name)
    validate_planned_settings(settings, state)
    release = load_cached_release(state.path) if settings.secrets else None
    running = RunningCluster(None, release, state.path)
    for message in review_secrets(settings, release, state.key_file, running):
        click.echo(message, err=True)
    # A `check` that was written for the lab may name the lab's load balancer.
    addresses = [get_balancer_address(state.read_endpoints_or_empty()), LOAD_BALANCER_IP]
    if settings.frontend == "internal":
        addresses.append(plan.balancer_ip)
    for message in review_service(settings.service, addresses):
        click.echo(message, err=True)
    if as_json:
        click.echo(json.dumps(add_peer_rules(plan).to_json(), indent=2))
    else:
        print_plan(plan, create_plain_console())
