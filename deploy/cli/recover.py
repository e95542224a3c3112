"""The `recover` command, which rebuilds a state directory from a running cluster."""

from dataclasses import replace
from pathlib import Path
from typing import Any

import click

from deploy import CommandError
from deploy.cli.azure import azure_target_options, resolve_target_and_settings
from deploy.cli.options import PATH_TYPE, key_option
from deploy.cluster.plan import build_endpoints
from deploy.cluster.ports import parse_forwarded_ports
from deploy.cluster.settings import load_settings
from deploy.operations.change.apply_release import ClusterSession, OperatorSession
from deploy.operations.change.signing_key import resolve_signing_key
from deploy.operations.keys.recover import (
    RecoveredCluster,
    inspect_running_cluster,
    install_signing_key,
    replace_refused_release,
    require_programs_for_site,
    restore_site_dir,
    validate_state_dir_is_free,
    write_state_dir,
)
from deploy.operations.publish.join import parse_balancer_address
from deploy.release.edit import validate_may_sign
from deploy.state_dir import get_state_dir
from deploy.util.missing_programs import require_program
lazy from deploy.operations.azure import workflows


@click.command("recover")
@click.argument("destination", metavar="[USER@]ADDRESS")
@click.option(
    "--install-key",
    is_flag=True,
    help="Also make the nodes accept releases that are signed with your SSH key. Use this if no"
    " operator is left who could run `keys add`.",
)
@key_option
@click.option(
    "--load-balancer",
    "balancer",
    metavar="ADDRESS",
    help="Address of the load balancer, for a cluster that `azure up` did not create.",
)
@click.option(
    "--config",
    type=PATH_TYPE,
    help="Settings file with the `ports` and `frontend` of such a cluster. Default: cluster.toml,"
    " if it exists.",
)
@azure_target_options
def recover_command(
    destination: str,
    key: str,
    balancer: str | None,
    config: Path | None,
    *,
    install_key: bool,
    **azure_options: Any,
) -> None:
    """Rebuild the state directory from a running cluster.

    Use `recover` on a new computer, or after another operator has run `keys replace` or
    `recover --install-key`. ADDRESS is the address of any node.

    `recover` reads the cluster key and the current release from the nodes over SSH, in the same
    way as `shell`. It looks up the remaining addresses in Azure. The cluster's ID, its drained
    nodes and its settings do not change. If the nodes have refused the release on the web site,
    `recover` publishes their own release again in its place.
    """
    if install_key:
        require_program("ssh-keygen")
    session = OperatorSession(key, as_json=False)
    cluster = inspect_running_cluster(session, destination, is_on_azure=not balancer)
    state = get_state_dir(cluster.release.cluster)
    with state.lock():
        validate_state_dir_is_free(state, cluster)
        endpoints = state.read_endpoints_or_empty()
        if balancer:
            endpoints |= build_own_endpoints(cluster, balancer, config)
        elif not endpoints:
            azure_options["subscription"] = azure_options["subscription"] or cluster.subscription
            target, _ = resolve_target_and_settings(config, azure_options)
            endpoints, region = workflows.discover_endpoints(
                target, cluster.release.cluster, cluster.settings.cluster_port, cluster.web_site
            )
            state.write_region(region)
        if not endpoints.get("storage"):
            require_programs_for_site(state, cluster.release)
        refusal = write_state_dir(state, cluster, endpoints)
        cluster_session = ClusterSession(key, as_json=False, state_dir=state.path)
        if refusal and not install_key:
            replace_refused_release(cluster_session, cluster, refusal)
        if not endpoints.get("storage"):
            restore_site_dir(session, state, cluster)
    session.echo(f"Recovered release {cluster.release.generation} and its key into {state.path}.")
    if install_key:
        install_signing_key(cluster_session, cluster, refusal)
        return
    try:
        validate_may_sign(cluster.release, resolve_signing_key(key, state.path))
    except CommandError as error:
        session.echo(f"warning: {error} If no such key is left, repeat this with --install-key.")


def build_own_endpoints(
    cluster: RecoveredCluster, balancer: str, config: Path | None
) -> dict[str, str]:
    """Return the content of `endpoints.json` for a cluster that `azure up` did not create."""
    settings = replace(load_settings(config, {}), cluster_port=cluster.settings.cluster_port)
    address = parse_balancer_address(balancer)
    if "ports" not in settings.explicit_names:
        click.echo(
            "warning: no settings file names the cluster's `ports`, so `status` tests port 80 of"
            f" {address}. If clients use another port, repeat this command with --config and the"
            " cluster's cluster.toml.",
            err=True,
        )
    return build_endpoints(settings, parse_forwarded_ports(settings), address, cluster.web_site)
