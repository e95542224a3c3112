"""Publish a release, and wait until the nodes have applied it."""

import functools
import json
import math
import os
import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager, nullcontext, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import click
from rich.console import Console

from agent.config.release import Release
from deploy import CommandError
from deploy.cluster.settings import SETTINGS_FILE, read_cluster_toml
from deploy.lab import LAB_STATE_DIR as LAB_STATE
from deploy.operations.azure_import import import_azure_operations
from deploy.release.application_files import encrypt_application_files
from deploy.release.edit import (
    AGENT_FILE_NAME,
    ReleaseEdit,
    describe_release_changes,
    drop_expired_directives,
    format_old_tool_warning,
)
from deploy.release.publish import (
    AGENT_DOWNGRADE_WARNING,
    SITE_DIR_NAME,
    UPDATE_TOOL_HINT,
    DirectorySite,
    Publication,
    ReleaseSite,
    SignedRelease,
    cache_release,
    download_application_files,
    fetch_and_cache_release,
    is_agent_downgrade,
    publish_release,
    upload_changed_files,
)
from deploy.release.signing import find_signing_key
from deploy.state_dir import StateDir
from deploy.status.cluster_view import (
    ClusterView,
    fetch_cluster_view,
    find_lagging_nodes,
    poll_cluster_views,
)
from deploy.status.fetch import (
    CLOCK_SKEW_WARNING_SECONDS,
    load_cluster_endpoints,
    measure_clock_offset_seconds,
)
from deploy.status.hints import format_hint
from deploy.util.checkout import CHECKOUT_DIR
from deploy.util.environment import RootRequiredError

EXIT_NOT_APPLIED = 1
"""Exit code if a node answers, but does not apply the release in time."""

APPLY_TIMEOUT_PERIODS, APPLY_SLACK_SECONDS = 4, 20.0
"""Nodes ask for releases once a run, and learn at the next look what the others have. If an agent
knows no releases yet, the new one runs from the run after next."""

BALANCER_WAIT_SECONDS = 12.0
"""The load balancer finds the new active node within two probes."""

MAX_UNREACHABLE_POLLS = 3


@dataclass(frozen=True)
class OperatorSession:
    """Whose key signs a release, and whether people or programs read what became of it."""

    signing_key: str
    as_json: bool

    def echo(self, line: str) -> None:
        """Print a line for people: on standard error if standard output is JSON."""
        click.echo(line, err=self.as_json)

    def now(self) -> float:
        """The wall clock by which a release goes."""
        return time.time()


@dataclass(frozen=True)
class ClusterSession(OperatorSession):
    """Who gives an order to a cluster that runs."""

    state_dir: Path  # its state folder

    @functools.cached_property
    def clock_offset_seconds(self) -> float:
        """How far the cluster's clocks are ahead of this computer's, which may be hours off."""
        seconds = 0.0
        with suppress(CommandError):
            seconds = measure_clock_offset_seconds(load_cluster_endpoints(self.state_dir))
        if abs(seconds) > CLOCK_SKEW_WARNING_SECONDS:
            way = "behind" if seconds > 0 else "ahead of"
            self.echo(f"this computer's clock is {abs(seconds):.0f} s {way} the cluster's")
        return seconds

    def now(self) -> float:
        """The wall clock by which the cluster goes."""
        return time.time() + self.clock_offset_seconds

    def compute_expiry(self, seconds: int) -> int:
        """When that time is over, in whole seconds, as a release has them: rounded up."""
        return math.ceil(self.now()) + seconds


# ---- Options


def resolve_signing_key(given: str, folder: Path | None) -> Path:
    """The operator's key: from `--key`, else from `cluster.toml`, else a usual one."""
    of_file = read_cluster_toml(SETTINGS_FILE) if not given and SETTINGS_FILE.exists() else {}
    is_of_another = folder and of_file.get("name", folder.name) != folder.name
    of_file = {} if folder == LAB_STATE or is_of_another else of_file
    return find_signing_key(given or str(of_file.get("signing_key", "")), folder)


# ---- What all of them do


@contextmanager
def open_release_site(folder: Path) -> Iterator[ReleaseSite]:
    """The web site of the cluster whose state folder this is: a folder in it, or on Azure."""
    if (folder / SITE_DIR_NAME).is_dir():
        yield DirectorySite(folder / SITE_DIR_NAME)
    else:
        endpoints = StateDir(
            folder
        ).read_azure_endpoints()  # a wrong name is refused without packages
        with import_azure_operations().open_blob_site(endpoints) as site:
            yield site


def require_root_for_lab(folder: Path) -> None:
    """Raise `Refusal` unless root changes the lab. Other clusters need no root."""
    if folder == LAB_STATE and folder.is_dir() and os.geteuid() != 0:
        words = "--cluster", str(folder)  # root may know other clusters
        raise RootRequiredError("the lab and its key are root's: run it with sudo.", *words)


@dataclass(frozen=True)
class ChangeRequest:
    """What a verb changes, what has to be true in the end, and what to say if it is not."""

    edit: ReleaseEdit = lambda release: release
    is_fulfilled: Callable[[ClusterView, Release], bool] = lambda _view, _release: True
    unfulfilled_message: str = ""
    # Said at once:
    list_notices: Callable[[ClusterView, Release], Iterable[str]] = lambda _view, _release: ()
    extra_timeout_seconds: float = 0.0  # how much longer it may take than a release
    should_stop_waiting: Callable[[ClusterView, Release], bool] = lambda _view, _release: False


def execute_request(caller: ClusterSession, request: ChangeRequest) -> None:
    """Publish what was asked for, wait until the nodes have applied it, say so, and exit."""
    load_cluster_endpoints(caller.state_dir)
    require_root_for_lab(caller.state_dir)
    wait_and_report(caller, publish_change(caller, request.edit), request)


def publish_change(caller: ClusterSession, change: ReleaseEdit) -> Publication:
    """Publish the newest release with a change."""
    key, key_file = (
        resolve_signing_key(caller.signing_key, caller.state_dir),
        StateDir(caller.state_dir).key_file,
    )
    with open_release_site(caller.state_dir) as site:
        before = require_latest_release(site, caller.state_dir, key)
        wanted = change(drop_expired_directives(before.release, caller.now()))
        application = wanted.cluster_key and before.release.application
        setup = download_application_files(site, application, key_file) if application else {}
        published = announce_and_publish(
            caller, site, before, wanted, key=key, folder=caller.state_dir
        )
        if application:  # nodes keep the old key until all have the new one
            for name in upload_changed_files(
                site, encrypt_application_files(setup, application, key_file)
            ):
                caller.echo(f"published {site.location}/{name}")
            if not setup:
                caller.echo("Your application's files have another key: `publish --config` helps.")
        return published


def require_latest_release(site: ReleaseSite, folder: Path, key: Path) -> SignedRelease:
    """The newest release. Raises `Refusal` if there is none."""
    if found := fetch_and_cache_release(site, folder, key):
        return found
    raise CommandError(f"{site.location}: has no release yet: `publish` makes the first one.")


def announce_and_publish(
    signer: OperatorSession,
    site: ReleaseSite,
    before: SignedRelease | None,
    wanted: Release,
    *,
    key: Path,
    folder: Path | None,
    code: bytes | None = None,
    files: Mapping[str, bytes] = {},
) -> Publication:
    """Say what the next release brings, publish and remember it, and say what was done.

    See `publish` for `folder`, `code` and `files`.
    """
    now = signer.now()
    if lines := describe_release_changes(
        drop_expired_directives(before.release, now) if before else None, wanted
    ):
        lines += list_release_warnings(site, before.release if before else None, wanted)
        lines.append(f"signing with {key}: it may ask for a passphrase or a touch")
    for line in lines:
        signer.echo(line)
    if code is not None and is_agent_downgrade(site, before, code):
        click.echo(AGENT_DOWNGRADE_WARNING, err=True)
    published = publish_release(
        site, before, wanted, key=key, now=now, code=code, files=files, folder=folder
    )
    cache_release(folder, published.after)
    release = published.after.release
    for name in (
        published.written_paths if code is not None else ()
    ):  # an order always writes the same four
        signer.echo(f"published {site.location}/{name}")
    if published.after is before:
        signer.echo(f"Release {release.generation} of {release.cluster} says so already.")
        if code is not None and not (CHECKOUT_DIR / "pyproject.toml").is_file():
            click.echo(UPDATE_TOOL_HINT, err=True)
    else:
        signer.echo(f"Release {release.generation} of {release.cluster} is published.")
    return published


def list_release_warnings(
    site: ReleaseSite, before: Release | None, wanted: Release
) -> Iterator[str]:
    """What an operator may have overlooked."""
    able = [name for name in wanted.nodes if name not in wanted.drained]
    if len(able) == 1 and not (before and before.drained == wanted.drained):
        yield f"only {able[0]} may become active now: if it is lost, nobody is"
    period, look, _ = wanted.settings.base_timing
    if (
        before is None
        and look != period
        and f"bootstrap/{AGENT_FILE_NAME}" in site.list_checksums()
    ):
        yield (
            f"warning: {site.location} has a {AGENT_FILE_NAME} and no release. Nodes from before releases refuse"
            " one with other times than theirs, and those from before look_seconds look once a"
            f" period: if that is so, write look_seconds = {period:g} into"
            f" {SETTINGS_FILE} and publish again"
        )
    if warning := format_old_tool_warning(before, wanted):
        yield warning
    if before and before.settings.base_timing != wanted.settings.base_timing:
        yield (
            "warning: nodes whose agent is older than 0.4.0 refuse other times: where"
            " there are any, publish without them first"
        )


def wait_and_report(
    caller: ClusterSession,
    published: Publication,
    request: ChangeRequest,
    *,
    unreachable_exit_code: int = 1,
) -> None:
    """Wait for the nodes, say what became of a release, and exit with a code.

    `unreached`: the exit code where no node is reached from here.
    """
    release = published.after.release
    state = StateDir(caller.state_dir)
    if release.cluster_key and state.is_on_azure:
        import_azure_operations().update_key_tag(state.read_azure_endpoints(), state.read_key())
    try:
        view = wait_until_applied(caller, release, request)
    except KeyboardInterrupt:
        caller.echo(f"Release {release.generation} stays, and the nodes go on: see `status`.")
        raise
    for line in describe_result(view, release, request):
        caller.echo(line)
    done = is_request_complete(view, release, request)
    if caller.as_json:
        click.echo(json.dumps(build_json_result(published, view, done=done), indent=2))
    code = EXIT_NOT_APPLIED if view.is_reachable else unreachable_exit_code
    click.get_current_context().exit(0 if done else code)


def is_request_complete(view: ClusterView, release: Release, request: ChangeRequest) -> bool:
    """Whether every node that answers has applied a release, and the request is fulfilled."""
    behind = find_lagging_nodes(view, release.generation)
    return view.is_reachable and not behind and request.is_fulfilled(view, release)


def wait_until_applied(
    caller: ClusterSession, release: Release, request: ChangeRequest
) -> ClusterView:
    """Wait until every node that answers has applied a release, or time is up; gives the last view.

    It also waits for the load balancer to follow, but not for long.
    """
    began, named, console = time.monotonic(), set[str](), Console(stderr=True)
    done_seconds = 0.0
    cluster = load_cluster_endpoints(caller.state_dir)
    seconds = APPLY_TIMEOUT_PERIODS * release.settings.period_seconds + APPLY_SLACK_SECONDS
    # The next active node may need that long to start the service.
    seconds += max(node.start_seconds or 0 for node in fetch_cluster_view(cluster).nodes)
    seconds += request.extra_timeout_seconds
    waiting = f"waiting for the nodes, {seconds:.0f} s at most"
    with console.status(waiting) if console.is_terminal else nullcontext():
        for number, view in enumerate(poll_cluster_views(cluster, seconds), 1):
            behind = find_lagging_nodes(view, release.generation)
            for line in request.list_notices(view, release) if number == 1 else ():
                caller.echo(line)
            for node in (node.node for node in view.nodes if node.is_reachable):
                if node not in behind and node not in named:
                    caller.echo(f"{time.monotonic() - began:6.1f} s  {node} has applied it")
                    named.add(node)
            nobody = number >= MAX_UNREACHABLE_POLLS and not view.is_reachable
            if (
                nobody
                or is_release_refused(view, behind, release)
                or request.should_stop_waiting(view, release)
            ):
                break
            if is_request_complete(view, release, request):
                done_seconds = done_seconds or time.monotonic()
                if (
                    view.verdict == "served"
                    or time.monotonic() - done_seconds > BALANCER_WAIT_SECONDS
                ):
                    break
    return view


def is_release_refused(view: ClusterView, behind: dict[str, str], release: Release) -> bool:
    """Whether all nodes that lack a release refuse it."""
    number = str(release.generation)
    refuse = {
        n.node for n in view.nodes if n.get_reason_fields("refused").get("generation") == number
    }
    return bool(behind) and behind.keys() <= refuse


def describe_result(view: ClusterView, release: Release, request: ChangeRequest) -> Iterator[str]:
    """What became of a release, for people."""
    behind = find_lagging_nodes(view, release.generation)
    for node in view.nodes:
        if not node.is_reachable:
            yield f"{node.node} is not reached ({node.reason}): it takes it when it returns."
        elif node.node in behind:
            yield f"{node.node} has not applied release {release.generation}: {behind[node.node]}."
        elif node.release and node.release.running_build != (build := release.build):
            yield f"{node.node} runs {node.release.running_build} and changes to {build} in its turn."
        elif node.is_declining_role and node.node not in release.drained:
            yield f"{node.reason.rstrip('.')}{format_hint(node.get_reason_fields('reason'))}."
    if not view.is_reachable:
        yield "No node is reached from here: whether any has taken it, is not known."
    elif not behind and not request.is_fulfilled(view, release):
        yield f"All nodes that are reached have applied it, but {request.unfulfilled_message}."
    yield view.summary


def build_json_result(published: Publication, view: ClusterView, *, done: bool) -> dict[str, Any]:
    """What became of a release, for programs."""
    release, before = published.after.release, published.before
    behind = find_lagging_nodes(view, release.generation)
    return {
        "cluster": release.cluster,
        "generation": release.generation,
        "changes": describe_release_changes(before.release if before else None, release),
        "done": done,
        "nodes": {
            node.node: {"reached": node.is_reachable, "why_not": behind.get(node.node, "")}
            for node in view.nodes
        },
        "active": view.active,
        "sentence": view.summary,
    }
