"""Which cluster a command means: one rule for all of them.

What `--cluster` names; else the file of `--config`; else a lab that is up; else the cluster that
`cluster.toml` in this folder names; else the only one that this computer knows.
"""

import functools
import sys
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

import click

from deploy import CommandError
from deploy.cli.options import CommandFunction, key_option, parse_path
from deploy.cluster.settings import SETTINGS_FILE, Settings, read_cluster_toml
from deploy.lab import LAB_CLUSTER_NAME as LAB_NAME
from deploy.lab import LAB_STATE_DIR as LAB_STATE
from deploy.operations.apply_release import ClusterSession
from deploy.state_dir import StateDir, get_state_dir
from deploy.util.environment import get_program_command

CLUSTER_ENV_VAR = "ACTIVE_PASSIVE_CLUSTER"
CLUSTER_OPTION_HELP = (
    f"Name or state folder of the cluster.  [{CLUSTER_ENV_VAR}; the lab; that of {SETTINGS_FILE}; the only"
    " one]"
)


def get_state_root() -> Path:
    """Where this computer has the state folders of its clusters."""
    return get_state_dir(Settings.name).path.parent


def list_local_clusters() -> dict[str, Path]:
    """The state folders on this computer, by the cluster's name; the lab is not among them."""
    folders = (file.parent for file in sorted(get_state_root().glob("*/endpoints.json")))
    return {folder.name: folder for folder in folders}


def is_lab_up() -> bool:
    """Whether a lab is up. Raises `Refusal` for one that is half there."""
    if not LAB_STATE.exists():
        return False
    if StateDir(LAB_STATE).endpoints_file.exists():
        return True
    raise CommandError(
        f"a lab is being made, or was left half made: wait, run `{get_program_command()} lab down`, or name"
        " another cluster with --cluster."
    )


def resolve_cluster(given: str, *, allow_new: bool = False) -> Path:
    """The state folder that an operator means. Folders of other programs may have such a name.

    `or_new`: it may be that of a first cluster, which is not there yet.
    """
    folder, known = parse_path(given), list_local_clusters()
    if StateDir(folder).endpoints_file.exists():
        return folder
    if given == LAB_NAME and LAB_STATE.exists():
        if given in known:
            raise CommandError(f"--cluster {given}: use {LAB_STATE} or {known[given]}.")
        return LAB_STATE
    if given in known:
        return known[given]
    names = [LAB_NAME] * LAB_STATE.exists() + [*known]
    if folder.exists() or (allow_new and not names):
        return folder
    others = f"use --cluster {' or --cluster '.join(names)}, or " if names else ""
    raise CommandError(
        f"no cluster {given!r}: {others}copy its state folder into {get_state_root()}, from the computer"
        " that made it."
    )


def read_cluster_name(file: Path) -> str:
    """The name of the cluster in a file of settings, "" if it has none."""
    return str(read_cluster_toml(file).get("name", "")) if file.exists() else ""


def resolve_configured_cluster(name: str, file: Path, known: Mapping[str, Path]) -> Path:
    """The state folder of the cluster that a file of settings names."""
    if name in known:
        return known[name]
    folder = get_state_dir(name).path
    lab = f" In the lab, use `{get_program_command()} lab up --config {file}`." * LAB_STATE.exists()
    raise CommandError(
        f"{file} names the cluster {name}, which this computer does not know: copy its state folder"
        f" to {folder}, from the computer that made it, or name another with --cluster.{lab}"
    )


def select_default_cluster(known: Mapping[str, Path]) -> Path:
    """The cluster that a command means if it names none. Raises `Refusal`."""
    if is_lab_up():
        return LAB_STATE
    if name := read_cluster_name(SETTINGS_FILE):
        return resolve_configured_cluster(name, SETTINGS_FILE, known)
    if len(known) == 1:
        return next(iter(known.values()))
    raise CommandError(format_cluster_choices(known))


def format_cluster_choices(known: Mapping[str, Path]) -> str:
    """What an operator can name."""
    if not known:
        return (
            f"this computer knows no cluster: `{get_program_command()} lab up` makes one here. For another,"
            f" copy its state folder into {get_state_root()}, from the computer that made it."
        )
    return f"which cluster? Use --cluster {' or --cluster '.join(known)}."


def select_cluster_for_read(given: str | None) -> Path:
    """The cluster of a command that changes nothing."""
    if given:
        return resolve_cluster(given)
    known = list_local_clusters()
    folder = select_default_cluster(known)
    if folder != LAB_STATE:  # not on standard output, which programs may read
        click.echo(f"Cluster {folder.name}:", err=True)
    elif known:
        others = " or ".join(f"--cluster {name}" for name in known)
        click.echo(f"The lab. For another cluster: {others}.", err=True)
    return folder


def select_cluster_for_change(given: str | None) -> Path:
    """The cluster of a command that changes something: if nobody named it, he has to confirm it."""
    folder = select_cluster_for_read(given)
    if not given and folder != LAB_STATE:
        if not sys.stdin.isatty():
            raise CommandError(f"nobody is here to confirm that: use --cluster {folder.name}.")
        click.confirm(f"Change {folder.name}?", abort=True)
    return folder


def select_cluster_for_publish(given: str | None, config: Path | None) -> Path:
    """The cluster that gets this checkout's agent. Beside a lab, any other one is to be named."""
    known = list_local_clusters()
    if not given and config and (name := read_cluster_name(config)):
        return resolve_configured_cluster(name, config, known)
    if not given and known and is_lab_up():
        raise CommandError(format_cluster_choices({LAB_NAME: LAB_STATE} | known))
    return select_cluster_for_read(given)


def make_cluster_option(
    meant: Callable[[str | None], Path],
) -> Callable[[CommandFunction], CommandFunction]:
    """Give a verb the option that names its cluster, as the state folder."""

    def found(context: click.Context, _: click.Parameter, given: str | None) -> Path | None:
        return None if context.resilient_parsing else meant(given)  # True while a shell completes

    return click.option(
        *("--cluster", "folder"),
        callback=found,
        envvar=CLUSTER_ENV_VAR,
        metavar="NAME|FOLDER",
        help=CLUSTER_OPTION_HELP,
    )


cluster_option = make_cluster_option(select_cluster_for_read)


def release_options(verb: CommandFunction) -> CommandFunction:
    """Give a verb the options that make its `caller`: which cluster, whose key, and `--json`."""

    @make_cluster_option(select_cluster_for_change)
    @key_option
    @click.option("--json", "as_json", is_flag=True, help="What happened, as JSON.")
    @functools.wraps(verb)
    def with_caller(folder: Path, key: str, *, as_json: bool, **others: Any) -> None:
        verb(ClusterSession(key, as_json, folder), **others)

    return with_caller
