"""The `join` command, which forms a cluster from existing VMs."""

from pathlib import Path

import click

from deploy.cli.options import PATH_TYPE, key_option
from deploy.operations.join import prepare_join


@click.command("join")
@click.argument("nodes_file", metavar="NODES_INFO", type=PATH_TYPE)
@click.option(
    "--load-balancer",
    "balancer",
    required=True,
    metavar="ADDRESS",
    help="Address of the cluster's load balancer.",
)
@click.option("--config", type=PATH_TYPE, help="Settings file.  [cluster.toml, if it exists]")
@key_option
def join_command(nodes_file: Path, balancer: str, config: Path | None, *, key: str) -> None:
    """Form a cluster from existing VMs.

    NODES_INFO is a file like nodes_info.json with their names and addresses. This writes one
    script for each VM and prints the next steps. If the cluster already exists, the new addresses
    are published in a release, as with `publish`.
    """
    prepare_join(nodes_file, balancer, config, signing_key=key)
