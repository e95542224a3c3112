"""`check`: whether the nodes could go on with what they are told now."""

import subprocess

import click

from deploy import CommandError
from deploy.lab import LAB_STATE_DIR
from deploy.lab.node import build_exec_command
from deploy.lab.state import require_lab
from deploy.status.cluster_view import fetch_cluster_view
from deploy.status.fetch import load_cluster_endpoints

NODE_CHECK_ARGV = ("python3", "/etc/bootstrap/loader.py", "check")
CHECK_TIMEOUT_SECONDS = 1500  # a round of health checks may take 1200


@click.command("check")
@click.argument("names", metavar="[NODE]...", nargs=-1)
@click.pass_context
def check_command(context: click.Context, names: tuple[str, ...]) -> None:
    """Find mistakes on the lab's nodes before they take effect.

    It looks at settings, health checks, your service and Apache.

    On a node of any other cluster: `sudo python3 /etc/bootstrap/loader.py check`.

    Exit code 0: nothing is wrong; 2: something is, a node can't be asked, or nobody is active.
    """
    if not LAB_STATE_DIR.exists():
        command = f"sudo {' '.join(NODE_CHECK_ARGV)}"
        raise CommandError(f"no lab is up here. On a node of another cluster run `{command}`.")
    lab = require_lab()
    nodes = [lab.get_node(name) for name in names] or lab.plan.nodes
    codes = []
    for node in nodes:
        click.echo(f"{node.name}:")
        try:
            line = build_exec_command(node, NODE_CHECK_ARGV)
            codes.append(
                subprocess.run(line, timeout=CHECK_TIMEOUT_SECONDS, check=False).returncode
            )
        except CommandError as refusal:
            click.echo(str(refusal), err=True)
            codes.append(2)
    view = fetch_cluster_view(load_cluster_endpoints(LAB_STATE_DIR))
    if view.active is None:
        click.echo(view.summary, err=True)
        codes.append(2)
    context.exit(2 if any(codes) else 0)
