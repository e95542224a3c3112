"""The `init` command, which creates the files of a new cluster in the current directory."""

from pathlib import Path

import click

from deploy.operations.init import build_example_files, create_new_files, list_examples
from deploy.util.environment import get_program_command


@click.command("init", epilog=f"The examples are {', '.join(list_examples())}.")
@click.argument("example", required=False)
def init_command(example: str | None) -> None:
    """Create a cluster.toml, or copy an example.

    Without EXAMPLE, `init` writes a short cluster.toml for you to fill in. With EXAMPLE, it copies
    that example's files and generates its secrets. The files go into the current directory. If one
    of them exists already, `init` writes nothing.
    """
    files = build_example_files(example)
    create_new_files(Path.cwd(), files)
    click.echo(f"Created {', '.join(files)}.")
    for name, file in files.items():
        if file.is_secret:
            click.echo(f"{name} holds a new random password. Keep it out of version control.")
    first_step = "Read README.md" if example else "Describe your service in cluster.toml"
    click.echo(f"{first_step}, and then try the cluster on this machine:")
    click.echo(f"  {get_program_command()} lab up --config cluster.toml")
