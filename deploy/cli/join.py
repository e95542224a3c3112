"""The `join` command, which forms a cluster from existing VMs."""

from pathlib import Path

import click

from deploy.cli.options import PATH_TYPE, key_option
from deploy.operations.publish.join import prepare_join


@click.command("join")
@click.argument("nodes_file", metavar="NODES_INFO", type=PATH_TYPE)
@click.option(
    "--load-balancer",
    "balancer",
    required=True,
    metavar="ADDRESS",
    help="IP address or DNS name of the load balancer through which clients reach the cluster.",
)
@click.option(
    "--config", type=PATH_TYPE, help="Settings file. Default: cluster.toml, if it exists."
)
@key_option
def join_command(nodes_file: Path, balancer: str, config: Path | None, *, key: str) -> None:
    """Form a cluster from existing VMs.

    NODES_INFO is a JSON file that lists the names and IP addresses of the VMs, in the format of
    nodes_info.json. `join` writes an installation script for each VM, which you then run on that
    VM as root.

    If the cluster already exists, `join` also publishes a release with the addresses from
    NODES_INFO, so that the running nodes learn about the change.
    """
    prepare_join(nodes_file, balancer, config, signing_key=key)
