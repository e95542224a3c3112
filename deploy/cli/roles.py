"""The commands that control which node is active, such as `switchover` and `drain`."""

from collections.abc import Iterator

import click

from agent.config.release import Release
from deploy import CommandError
from deploy.cli.cluster_selection import release_options
from deploy.cli.options import duration_option, parse_duration
from deploy.operations.apply_release import ChangeRequest, ClusterSession, execute_request
from deploy.operations.eligibility import is_failback_immediate, list_eligible_nodes
from deploy.release.edit import (
    ReleaseEdit,
    drain_node,
    set_failback,
    set_node_order,
    set_preferred_node,
    undrain_node,
)
from deploy.status.cluster_view import ClusterView, fetch_cluster_view, find_lagging_nodes
from deploy.status.fetch import load_cluster_endpoints
from deploy.status.hints import collect_reason_codes
from deploy.status.node_view import NodeView


@click.command("order")
@click.argument("names", metavar="NODE...", nargs=-1, required=True)
@release_options
def order_command(session: ClusterSession, names: tuple[str, ...]) -> None:
    """Set the order of preference, listing every node."""
    execute_request(
        session, build_role_change_request(lambda release: set_node_order(release, names))
    )


def build_role_change_request(edit: ReleaseEdit) -> ChangeRequest:
    """Return a request that applies `edit` and waits for the most preferred node to be active."""
    return ChangeRequest(
        edit,
        is_fulfilled=is_expected_node_active,
        unfulfilled_message="the first of the order that could serve is not active",
        list_notices=describe_nodes_in_backoff,
        moves_role=True,
    )


def is_expected_node_active(view: ClusterView, release: Release) -> bool:
    """Return whether the most preferred eligible node is active, or need not take over yet."""
    if not is_failback_immediate(release):
        return True
    eligible_nodes = list_eligible_nodes(view, release)
    return bool(eligible_nodes) and view.active == eligible_nodes[0]


def describe_nodes_in_backoff(view: ClusterView, release: Release) -> Iterator[str]:
    """Yield a notice for each preferred node that is passed over because it failed recently."""
    backoff_by_node = {node.node: node.backoff_seconds for node in view.nodes}
    eligible_nodes = list_eligible_nodes(view, release)
    for name in release.nodes:
        if name in eligible_nodes:
            return
        backoff_seconds = backoff_by_node.get(name)
        if backoff_seconds and name != view.active and name not in release.drained:
            yield (
                f"{name} lost the role lately, and leaves it to others for"
                f" {backoff_seconds / 60:.0f} min more: `switchover --to {name}` ends that."
            )


@click.command("drain")
@click.argument("name", metavar="NODE")
@release_options
def drain_command(session: ClusterSession, name: str) -> None:
    """Keep NODE passive until `undrain`.

    A drained node still votes in elections.
    """
    request = ChangeRequest(
        lambda release: drain_node(release, name),
        is_fulfilled=lambda view, _: view.active not in {None, name},
        unfulfilled_message="no other node is active",
        moves_role=True,
    )
    execute_request(session, request)


@click.command("undrain")
@click.argument("name", metavar="NODE")
@release_options
def undrain_command(session: ClusterSession, name: str) -> None:
    """Allow a drained NODE to become active again."""
    execute_request(session, build_role_change_request(lambda release: undrain_node(release, name)))


def validate_off_argument(_: click.Context, __: click.Parameter, value: str | None) -> str | None:
    """Accept only `off` as the argument of `switchover`, and suggest `--to` for anything else."""
    if value not in (None, "off"):
        raise click.BadParameter(f"use `--to {value}` for a node, or `off`.")
    return value


@click.command("switchover")
@click.argument(
    "off",
    metavar="[off]",
    required=False,
    callback=validate_off_argument,
    shell_complete=lambda *_: ["off"],
)
@click.option("--to", "name", metavar="NODE", help="Node to make active.  [the next eligible node]")
@duration_option("1h")
@release_options
def switchover_command(
    session: ClusterSession, off: str | None, name: str | None, seconds: int
) -> None:
    """Make another node active for a limited time.

    Afterwards, the order of preference applies again. `switchover off` ends it early.
    """
    if off:
        request = build_role_change_request(lambda release: release._replace(preferred=None))
    else:
        request = build_switchover_request(session, name, seconds)
    execute_request(session, request)


def build_switchover_request(
    session: ClusterSession, name: str | None, seconds: int
) -> ChangeRequest:
    """Return a request that makes the named node, or the next eligible one, active for a time."""
    view = fetch_cluster_view(load_cluster_endpoints(session.state_dir))

    def prefer_node(release: Release) -> Release:
        min_seconds = 2 * release.settings.period_seconds
        if seconds < min_seconds:
            raise CommandError(
                f"switchover --for {seconds}s: it takes the nodes up to a run to move the role: use"
                f" {min_seconds:g}s or more."
            )
        target = name or choose_switchover_target(release, view)
        return set_preferred_node(release, target, session.compute_expiry(seconds))

    return ChangeRequest(
        prefer_node,
        is_fulfilled=is_switchover_complete,
        unfulfilled_message="the preferred node is not active",
        list_notices=describe_switchover_obstacles,
        should_stop_waiting=has_switchover_failed,
        moves_role=True,
    )


def is_switchover_complete(view: ClusterView, release: Release) -> bool:
    """Return whether the active node is the one that the release's switchover prefers."""
    target_name = release.preferred.node if release.preferred else None
    return view.active == target_name


def find_switchover_target(view: ClusterView, release: Release) -> NodeView | None:
    """Return the status of the node that a switchover prefers, or None if there is none."""
    for node in view.nodes:
        if release.preferred and node.node == release.preferred.node:
            return node
    return None


def has_switchover_failed(view: ClusterView, release: Release) -> bool:
    """Return whether all nodes know of the switchover, but its target stays passive for good."""
    target = find_switchover_target(view, release)
    if target is None or not target.is_declining_role:
        return False
    if "stopped_by_hand" in collect_reason_codes(target.get_reason_fields("reason")):
        # A switchover clears a manual stop in the node's next election cycle.
        return False
    return not find_lagging_nodes(view, release.generation)


def describe_switchover_obstacles(view: ClusterView, release: Release) -> Iterator[str]:
    """Yield a notice if the target of a switchover reports why it may not become active."""
    target = find_switchover_target(view, release)
    if target is None:
        return
    unfit_codes = collect_reason_codes(target.get_reason_fields("unfit"))
    reason_codes = collect_reason_codes(target.get_reason_fields("reason"))
    if "application_failed" in unfit_codes:
        yield f"{target.node} tries again: {target.unfit}."
    elif target.unfit or "unit_not_enabled" in reason_codes:
        yield f"{target.node} may not take the role: {target.unfit or target.reason}."


def choose_switchover_target(release: Release, view: ClusterView) -> str:
    """Return the most preferred passive node that is not drained, trying healthy nodes first.

    Raise `CommandError` if there is no such node.
    """
    passive_nodes = {node.node for node in view.nodes if node.role == "passive"}
    for name in (*list_eligible_nodes(view, release), *release.nodes):
        if name in passive_nodes and name not in release.drained:
            return name
    raise CommandError("no other node is seen that could take the role: `status` says why.")


@click.group("maintenance")
def maintenance_command() -> None:
    """Keep the current node active for a while, unless it fails."""


@maintenance_command.command("on")
@duration_option("30m")
@release_options
def maintenance_on_command(session: ClusterSession, seconds: int) -> None:
    """Suspend failback, switchovers and agent updates.

    Another node still takes over if the active node is lost or drained, or if Azure announces a
    scheduled event for it.
    """
    request = ChangeRequest(
        lambda release: release._replace(maintenance_until=session.compute_expiry(seconds))
    )
    execute_request(session, request)


@maintenance_command.command("off")
@release_options
def maintenance_off_command(session: ClusterSession) -> None:
    """End maintenance mode."""
    execute_request(
        session, ChangeRequest(lambda release: release._replace(maintenance_until=None))
    )


def parse_seconds_or_duration(text: str) -> int:
    """Convert a plain number of seconds, or a duration such as 10m, to seconds."""
    return int(text) if text.isdecimal() else parse_duration(text)


@click.command("failback")
@click.argument("rule", type=click.Choice(["auto", "after", "never"]))
@click.argument("seconds", type=parse_seconds_or_duration, metavar="[SECONDS]", required=False)
@release_options
def failback_command(session: ClusterSession, rule: str, seconds: int | None) -> None:
    """Set when a more preferred node becomes active again.

    With `auto`, it takes over as soon as it can. With `after`, it waits for SECONDS, which may also
    be a duration such as 10m. With `never`, it does not take over from a healthy node.
    """
    if (rule == "after") != (seconds is not None):
        raise CommandError("failback: use `auto`, `never`, or `after` with a time like 10m.")
    value = rule if seconds is None else seconds
    execute_request(session, ChangeRequest(lambda release: set_failback(release, value)))
