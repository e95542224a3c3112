"""Select the cluster that a command acts on.

Without `--cluster`, that is the running lab, the cluster named in the settings file, or the only
cluster on this computer. A command asks if it could mean the lab or another cluster. A cluster is
identified by its state directory, which holds its addresses and key.
"""

import functools
import sys
from collections.abc import Callable, Iterable, Mapping
from pathlib import Path
from typing import Any

import click
from click.core import ParameterSource

from deploy import CommandError
from deploy.cli.options import CommandFunction, key_option, parse_path
from deploy.cluster.settings import CLUSTER_NAME_PATTERN, SETTINGS_FILE, Settings, read_cluster_toml
from deploy.lab import LAB_CLUSTER_NAME as LAB_NAME
from deploy.lab import LAB_STATE_DIR as LAB_STATE
from deploy.state_dir import StateDir, get_state_dir
from deploy.util.environment import can_run_lab, get_program_command, quote_path
from deploy.util.quoting import join_arguments
lazy from deploy.operations.change.apply_release import ClusterSession
lazy from deploy.release.signing import RECOVER_HINT
lazy from deploy.release.site_releases import load_cached_release

CLUSTER_ENV_VAR = "ACTIVE_PASSIVE_CLUSTER"
CLUSTER_OPTION_HELP = (
    f"Name or state directory of the cluster. Default: the environment variable {CLUSTER_ENV_VAR},"
    f" or else the running lab, the cluster named in {SETTINGS_FILE}, or the only cluster that this"
    " computer manages. If both the lab and another cluster could be meant, the command asks, or"
    " fails without a terminal."
)


def get_state_root() -> Path:
    """Return the directory that contains the state directories of this user's clusters."""
    return get_state_dir(Settings.name).path.parent


def list_local_clusters() -> dict[str, Path]:
    """Return the state directory of each cluster on this computer by name, excluding the lab."""
    endpoints_files = sorted(get_state_root().glob("*/endpoints.json"))
    return {file.parent.name: file.parent for file in endpoints_files}


def is_lab_up() -> bool:
    """Return whether a local lab cluster is running. Raise `CommandError` if it is half created."""
    if not LAB_STATE.exists():
        return False
    if StateDir(LAB_STATE).endpoints_file.exists():
        return True
    raise CommandError(
        "The lab is still starting, or an earlier `lab up` did not finish. Wait for the lab,"
        f" remove it with `{get_program_command()} lab down`, or select another cluster with"
        " --cluster."
    )


def resolve_cluster(name_or_path: str, *, allow_new: bool = False) -> Path:
    """Return the state directory for a `--cluster` value, or raise `CommandError` if it is unknown.

    A cluster name takes precedence over an unrelated directory of the same name. With `allow_new`,
    a path that does not exist is accepted as long as this computer has no cluster at all.
    """
    path = parse_path(name_or_path)
    clusters = list_local_clusters()
    if StateDir(path).endpoints_file.exists():
        return path
    if name_or_path == LAB_NAME and LAB_STATE.exists():
        if LAB_NAME in clusters:
            raise CommandError(
                f"Both the local lab and another cluster are named {LAB_NAME}. Select one by its"
                f" state directory: --cluster {LAB_STATE} or --cluster"
                f" {quote_path(clusters[LAB_NAME])}."
            )
        return LAB_STATE
    if name_or_path in clusters:
        return clusters[name_or_path]
    names = list(clusters)
    if LAB_STATE.exists():
        names.insert(0, LAB_NAME)
    if path.exists() or (allow_new and not names):
        return path
    validate_addresses_are_known(name_or_path)
    message = f"Cluster {name_or_path!r} is not known on this computer. {RECOVER_HINT}"
    if names:
        message += f" To select a known cluster, use {format_cluster_options(names)}."
    raise CommandError(message)


def resolve_cluster_for_directory(name_or_path: str, config: Path | None) -> Path:
    """Return the state directory for `publish --to --cluster`, where the cluster may be new."""
    is_lab = name_or_path == LAB_NAME and LAB_STATE.exists()
    is_name = CLUSTER_NAME_PATTERN.fullmatch(name_or_path) and not is_lab
    if not is_name or name_or_path in list_local_clusters():
        return resolve_cluster(name_or_path, allow_new=True)
    local = StateDir(Path(name_or_path))
    if local.key_file.exists() or local.endpoints_file.exists():
        return local.path
    state = get_state_dir(name_or_path)
    if state.path.exists():
        return state.path
    if local.path.exists():
        return local.path
    if name_or_path != read_cluster_name(config or SETTINGS_FILE):
        # The value is the path of a new directory, or else a mistyped name, which is an error.
        return resolve_cluster(name_or_path, allow_new=True)
    return state.path


def validate_addresses_are_known(name: str) -> None:
    """Raise `CommandError` if only `publish --to` has written the named cluster's records."""
    state = get_state_dir(name)
    is_name = CLUSTER_NAME_PATTERN.fullmatch(name)
    if is_name and state.local_paths_file.exists() and load_cached_release(state.path):
        raise CommandError(
            f"This computer does not know the load balancer of cluster {name} yet. When the nodes"
            f" are running, run `{get_program_command()} recover ADDRESS --load-balancer ADDRESS`"
            " with the addresses of a node and of the load balancer. Until then, use `publish"
            " --to`."
        )


def format_cluster_options(names: Iterable[str]) -> str:
    """Return the options that select each cluster, as in "--cluster a or --cluster b"."""
    return " or ".join(f"--cluster {name}" for name in names)


def read_cluster_name(file: Path) -> str:
    """Return the cluster name in a settings file, or "" if the file or the name is missing."""
    return str(read_cluster_toml(file).get("name", "")) if file.exists() else ""


def resolve_configured_cluster(name: str, file: Path, clusters: Mapping[str, Path]) -> Path:
    """Return the state directory of the cluster named in a settings file.

    Raise `CommandError` if it is not among the `clusters` on this computer.
    """
    if name in clusters:
        return clusters[name]
    validate_addresses_are_known(name)
    command = get_program_command()
    option = f"--config {quote_path(file)}"
    advice = f"If the cluster does not exist yet, run `{command} azure up {option}`."
    if can_run_lab():
        advice = f"No lab is running either. To start one, run `{command} lab up {option}`."
    raise CommandError(
        f"{file} is for cluster {name}, which is not known on this computer. {advice}"
        f" {RECOVER_HINT} To select a different cluster, use --cluster."
    )


def list_clusters_beside_lab(file: Path) -> list[str]:
    """Return the known clusters that a command in the presence of a settings file could mean."""
    clusters = list_local_clusters()
    name = read_cluster_name(file) if clusters else ""
    return [other for other in clusters if not name or other == name]


def select_default_cluster(file: Path) -> Path:
    """Return the state directory to use without `--cluster`, given the path of the settings file.

    Raise `CommandError` if there is no cluster, or no single obvious one.
    """
    if is_lab_up():
        others = list_clusters_beside_lab(file)
        return resolve_cluster(ask_for_cluster([LAB_NAME, *others])) if others else LAB_STATE
    clusters = list_local_clusters()
    if name := read_cluster_name(file):
        return resolve_configured_cluster(name, file, clusters)
    if len(clusters) == 1:
        return next(iter(clusters.values()))
    raise CommandError(format_cluster_choices(clusters))


def format_cluster_choices(clusters: Mapping[str, Path]) -> str:
    """Return an error message that lists the clusters to choose from, or says that none exists."""
    if not clusters:
        advice = f"To describe a new one, run `{get_program_command()} init`."
        if can_run_lab():
            advice = f"To start a lab, run `{get_program_command()} lab up`."
        return f"No cluster is known on this computer. {advice} {RECOVER_HINT}"
    return (
        "Several clusters are known on this computer. Select one with"
        f" {format_cluster_options(clusters)}."
    )


def select_cluster_for_read(cluster_argument: str | None) -> Path:
    """Return the state directory of the cluster for a read-only command.

    A cluster that was chosen by default is named on stderr, because programs may parse stdout.
    """
    if cluster_argument:
        return resolve_cluster(cluster_argument)
    state_dir = select_default_cluster(SETTINGS_FILE)
    if state_dir != LAB_STATE or list_local_clusters():
        announce_cluster(state_dir)
    return state_dir


def announce_cluster(state_dir: Path) -> None:
    """Name the selected cluster on stderr."""
    subject = "the local lab" if state_dir == LAB_STATE else f"cluster {state_dir.name}"
    click.echo(f"Using {subject}.", err=True)


def select_cluster_for_change(cluster_argument: str | None) -> Path:
    """Return the state directory of the cluster to change.

    If `--cluster` was not given, ask for confirmation, unless the cluster is the local lab.
    """
    state_dir = select_cluster_for_read(cluster_argument)
    confirm_cluster_change(state_dir, is_named=bool(cluster_argument))
    return state_dir


def confirm_cluster_change(state_dir: Path, *, is_named: bool) -> bool:
    """Ask before a change, unless the cluster is named or is the lab. Return whether this asked."""
    if is_named or state_dir == LAB_STATE:
        return False
    if not sys.stdin.isatty():
        raise CommandError(
            "Cannot ask which cluster to change because standard input is not a terminal. Add"
            f" --cluster {state_dir.name} to confirm the cluster."
        )
    return click.confirm(f"Apply this change to cluster {state_dir.name}?", abort=True)


def is_cluster_named() -> bool:
    """Return whether `--cluster` or its environment variable has selected the cluster."""
    source = click.get_current_context().get_parameter_source("state_dir")
    return source in (ParameterSource.COMMANDLINE, ParameterSource.ENVIRONMENT)


def format_cluster_option(state_dir: Path) -> str:
    """Return `--cluster` for a printed command if the operator has typed it, or else ""."""
    if click.get_current_context().get_parameter_source("state_dir") != ParameterSource.COMMANDLINE:
        return ""
    is_named = state_dir in (LAB_STATE, *list_local_clusters().values())
    return join_arguments(["--cluster", state_dir.name if is_named else str(state_dir)])


def select_cluster_for_publish(cluster_argument: str | None, config: Path | None) -> Path:
    """Return the state directory of the cluster that `publish` should update."""
    if cluster_argument:
        return resolve_cluster(cluster_argument)
    state_dir = select_default_cluster(config or SETTINGS_FILE)
    if state_dir == LAB_STATE or not (config and read_cluster_name(config)):
        announce_cluster(state_dir)
    return state_dir


def ask_for_cluster(names: list[str]) -> str:
    """Return the cluster name that the operator types. Raise `CommandError` without a terminal."""
    if not sys.stdin.isatty():
        raise CommandError(
            "A lab is running, so it is unclear which cluster you mean. Select one with"
            f" {format_cluster_options(names)}."
        )
    question = "A lab is running. Which cluster do you mean?"
    return str(click.prompt(question, type=click.Choice(names), err=True))


def make_cluster_option(
    select_cluster: Callable[[str | None], Path],
) -> Callable[[CommandFunction], CommandFunction]:
    """Return a `--cluster` option that passes the selected cluster to a command as `state_dir`."""

    def resolve_value(context: click.Context, _: click.Parameter, value: str | None) -> Path | None:
        if context.resilient_parsing:  # Click sets this during shell completion.
            return None
        return select_cluster(value)

    return click.option(
        "--cluster",
        "state_dir",
        callback=resolve_value,
        envvar=CLUSTER_ENV_VAR,
        metavar="NAME|DIRECTORY",
        help=CLUSTER_OPTION_HELP,
    )


cluster_option = make_cluster_option(select_cluster_for_read)


def make_release_options(
    select_cluster: Callable[[str | None], Path],
) -> Callable[[CommandFunction], CommandFunction]:
    """Return a decorator that adds `--cluster`, `--key` and `--json` as one `ClusterSession`."""

    def add_options(command: CommandFunction) -> CommandFunction:
        @make_cluster_option(select_cluster)
        @key_option
        @click.option("--json", "as_json", is_flag=True, help="Print the result as JSON.")
        @functools.wraps(command)
        def run_with_session(state_dir: Path, key: str, *, as_json: bool, **arguments: Any) -> None:
            command(ClusterSession(key, as_json, state_dir), **arguments)

        return run_with_session

    return add_options


release_options = make_release_options(select_cluster_for_change)
unconfirmed_release_options = make_release_options(select_cluster_for_read)
"""These options leave it to the command to call `confirm_cluster_change`."""
