"""The `init` command, which creates the files of a new cluster in the current directory."""

from pathlib import Path

import click

from deploy.operations.project.git_files import GITIGNORE_NAME
from deploy.operations.project.init import build_example_files, create_new_files, list_examples
from deploy.util.environment import can_run_lab, get_program_command


@click.command("init", epilog=f"The examples are {', '.join(list_examples())}.")
@click.argument("example", required=False)
def init_command(example: str | None) -> None:
    """Create a cluster.toml, or copy an example.

    Without EXAMPLE, `init` writes a short cluster.toml for you to fill in. With EXAMPLE, it copies
    that example's files, generates its secrets, and lists those in .gitignore. The files go into
    the current directory. If one of them exists already, `init` writes nothing. It also adds to
    .gitattributes, so that a clone on Windows gives the same version.

    The file's `image` is Debian 13. On Ubuntu, it is the release of this computer instead, because
    the lab cannot build another one there.
    """
    files = build_example_files(example)
    advice = create_new_files(Path.cwd(), files)
    click.echo(f"Created {', '.join(files)}.")
    for name, file in files.items():
        if file.is_secret:
            click.echo(f"{name} holds a new random password. {GITIGNORE_NAME} keeps it out of Git.")
    if advice:
        click.echo(advice)
    first_step = "Read README.md" if example else "Describe your service in cluster.toml"
    if can_run_lab():
        click.echo(f"{first_step}, and then try the cluster on this machine:")
        click.echo(f"  {get_program_command()} lab up")
    else:
        click.echo(f"{first_step}, and then see what the cluster would need on Azure:")
        click.echo(f"  {get_program_command()} azure plan")
