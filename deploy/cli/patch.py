"""The verb `patch`: the operating system's updates, on one node after the other."""

import re
from collections.abc import Iterator

import click

from agent.config.release import Release
from deploy import CommandError
from deploy.cli.cluster_selection import release_options
from deploy.operations.apply_release import ChangeRequest, ClusterSession, execute_request
from deploy.release.edit import require_node
from deploy.release.signing import run_openssl_enc
from deploy.state_dir import StateDir
from deploy.status.cluster_view import (
    ClusterView,
    fetch_cluster_view,
    find_lagging_nodes,
    find_nodes_with_older_agent,
    format_name_list,
)
from deploy.status.fetch import fetch_url, load_cluster_endpoints, sanitize_text
from deploy.status.node_view import NodeView

MAX_UPDATE_LIST_BYTES = 1 << 20


@click.command("patch")
@click.argument("off", type=click.Choice(["off"]), required=False)
@click.option("--dry-run", is_flag=True, help="List what each node would get; install nothing.")
@click.option(
    "--without",
    metavar="NODE",
    default="",
    help="Don't wait for this node, which is off. Of three, none is active while one restarts.",
)
@release_options
def patch_command(caller: ClusterSession, off: str | None, *, dry_run: bool, without: str) -> None:
    """Install the operating system's updates, node by node.

    Passive nodes go first, the active one last. `patch off` lets no further node begin.
    """
    if bool(off) + dry_run + bool(without) > 1:
        raise CommandError("patch: use one of off, --dry-run and --without.")
    now, is_new = int(caller.now()), False

    def change(release: Release) -> Release:
        nonlocal is_new
        is_new = is_patching_newly_due(release, now)
        if release.maintenance_until and not off:
            raise CommandError(
                "patch: maintenance is on, and stops updates: `maintenance off` first."
            )
        if off:
            return cancel_patching(release, now)
        if dry_run and (names := find_nodes_awaiting_updates(caller, release, now)):
            raise CommandError(
                f"patch --dry-run: updates are under way: {format_name_list(names)} may still get some."
                " `status` says how far they are, and `patch off` calls them off."
            )
        if without:
            require_node(release, without)
        return release._replace(
            patch_requested_at=now, patch_list_only=dry_run, patch_skipped_node=without
        )

    if dry_run:
        printed = set[str]()
        missing = (
            "not every node has said yet what it would get: `sudo journalctl -u patch` there says"
            " why"
        )
        request = ChangeRequest(
            change, lambda view, _: print_update_lists(caller, now, view, printed), missing
        )
    else:
        request = ChangeRequest(
            change,
            list_notices=lambda view, _: (
                describe_patch_status(view, is_newly_due=is_new)
                if off
                else describe_patch_start(view)
            ),
        )
    execute_request(caller, request)


def find_nodes_awaiting_updates(caller: ClusterSession, release: Release, now: int) -> list[str]:
    """The nodes that would miss updates now if we asked for a list instead."""
    if not release.find_patch_install_time(now):
        return []
    view = fetch_cluster_view(load_cluster_endpoints(caller.state_dir))
    if is_patching_newly_due(release, now):
        return [node.node for node in view.nodes]
    behind = find_lagging_nodes(view, release.generation)
    return [
        node.node
        for node in view.nodes
        if not node.is_reachable or node.node in behind or has_pending_updates(node)
    ]


def is_patching_newly_due(release: Release, now: int) -> bool:
    """Whether updates have been due for so short a time that a node may not know it yet."""
    since = release.find_patch_install_time(now)
    return bool(since) and now < since + 2 * release.settings.period_seconds


def has_pending_updates(node: NodeView) -> bool:
    """Whether a node is at its updates, or waits for its turn."""
    return node.get_reason_fields("updates").get("code") in ("updating", "updates_wait")


def cancel_patching(release: Release, now: int) -> Release:
    """With no updates that a node may begin now.

    A window has no end before its time. So where one is open, the nodes are to list their updates:
    that is newer, and counts. Earlier checkouts and agents know it, too.
    """
    rest = release._replace(patch_requested_at=0, patch_list_only=False, patch_skipped_node="")
    if not rest.find_patch_due_time(now):
        return rest
    return (
        rest._replace(patch_requested_at=now, patch_list_only=True)
        if release.find_patch_install_time(now)
        else release
    )


def describe_patch_status(view: ClusterView, *, is_newly_due: bool) -> Iterator[str]:
    """Which nodes have their updates, now that no further one begins."""
    for node in view.nodes:
        if not node.is_reachable:
            continue
        is_on_trial = node.release and not node.release.proven  # updates wait for its end
        if not node.updates and (is_newly_due or is_on_trial):
            yield f"{node.node} had not begun."
        elif not node.updates:
            yield f"{node.node} has the updates that were due."
        elif node.get_reason_fields("updates").get("step") in ("installs", "restarts"):
            yield f"{node.node} {node.updates}, and goes on to the end."
        else:
            yield f"{node.node} does not have them: {node.updates}."


def describe_patch_start(view: ClusterView) -> Iterator[str]:
    """What happens now, and on which nodes nothing does."""
    for name in find_nodes_with_older_agent(view):
        yield f"{name} has an older agent, and installs nothing: `publish` replaces it."
    yield (
        "Each node looks for updates now, and installs them in its turn: `status` says how far it"
        " is."
    )


def print_update_lists(
    caller: ClusterSession, since: int, view: ClusterView, printed: set[str]
) -> bool:
    """Say what each node would get, once it has told that; whether all have that are reached."""
    cluster, key_file = (
        load_cluster_endpoints(caller.state_dir),
        StateDir(caller.state_dir).key_file,
    )
    reached = {node.node for node in view.nodes if node.is_reachable}
    for name in [name for name in cluster.node_urls if name in reached - printed]:
        page = fetch_url(f"{cluster.node_urls[name]}/updates", limit_bytes=MAX_UPDATE_LIST_BYTES)
        text = run_openssl_enc("-d", key_file, page.body).stdout if page.status_code == 200 else b""
        number, *lines = text.decode("utf-8", "replace").splitlines() or [""]
        if number == str(since):
            printed.add(name)
            caller.echo(f"{name} would get {'these updates:' if lines else 'no updates'}")
            for line in lines:
                caller.echo(f"  {format_package_update(line)}")
    return reached <= printed


def format_package_update(line: str) -> str:
    """A package and its versions, of a line like `libc6 [2.36-9] (2.36-10 Debian:12 [amd64])`."""
    parts = re.fullmatch(r"(\S+)(?: \[(\S+)\])? \((\S+) .*", line)
    return sanitize_text(f"{parts[1]} {parts[2] or 'new'} -> {parts[3]}" if parts else line)
