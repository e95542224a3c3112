"""The verbs that change the order, who may be active, and the keys."""

from collections.abc import Iterator
from itertools import takewhile

import click

from agent.config.release import Release
from deploy import CommandError
from deploy.cli.cluster_selection import release_options
from deploy.cli.keys import keys_command
from deploy.cli.options import duration_option, parse_duration
from deploy.cli.patch import patch_command
from deploy.cli.publish import publish_command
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

# ---- The order, and who may be active


@click.command("order")
@click.argument("names", metavar="NODE...", nargs=-1, required=True)
@release_options
def order_command(caller: ClusterSession, names: tuple[str, ...]) -> None:
    """Set the order of preference: name all nodes."""
    execute_request(
        caller, build_role_change_request(lambda release: set_node_order(release, names))
    )


def build_role_change_request(change: ReleaseEdit) -> ChangeRequest:
    """A change after which the role goes to whoever is first now, unless a rule keeps it."""
    words = "the first of the order that could serve is not active"
    return ChangeRequest(
        change, is_expected_node_active, words, list_notices=describe_nodes_in_backoff
    )


def is_expected_node_active(view: ClusterView, release: Release) -> bool:
    """Whether the first node that may be active is, where nothing keeps the role elsewhere."""
    return (
        not is_failback_immediate(release) or view.active in list_eligible_nodes(view, release)[:1]
    )


def describe_nodes_in_backoff(view: ClusterView, release: Release) -> Iterator[str]:
    """The nodes that come before those that could be active, and get the role only later."""
    seconds = {node.node: node.backoff_seconds for node in view.nodes if node.node != view.active}
    later = list_eligible_nodes(view, release)[:1]
    for name in takewhile(lambda name: name not in later, release.nodes):
        if (rests := seconds.get(name)) and name not in release.drained:
            yield (
                f"{name} lost the role lately, and leaves it to others for {rests / 60:.0f} min"
                f" more: `switchover --to {name}` ends that."
            )


@click.command("drain")
@click.argument("name", metavar="NODE")
@release_options
def drain_command(caller: ClusterSession, name: str) -> None:
    """Keep NODE passive until `undrain`; it still votes."""
    request = ChangeRequest(
        lambda release: drain_node(release, name),
        lambda view, _: view.active not in {None, name},
        "no other node is active",
    )
    execute_request(caller, request)


@click.command("undrain")
@click.argument("name", metavar="NODE")
@release_options
def undrain_command(caller: ClusterSession, name: str) -> None:
    """Let NODE be active again."""
    execute_request(caller, build_role_change_request(lambda release: undrain_node(release, name)))


def validate_off_argument(_: click.Context, __: click.Parameter, word: str | None) -> str | None:
    """Refuse any other word: whoever types a node here has forgotten --to."""
    if word not in (None, "off"):
        raise click.BadParameter(f"use `--to {word}` for a node, or `off`.")
    return word


@click.command("switchover")
@click.argument(
    "off",
    metavar="[off]",
    required=False,
    callback=validate_off_argument,
    shell_complete=lambda *_: ["off"],
)
@click.option("--to", "name", metavar="NODE", help="[the next in the order that may be active]")
@duration_option("1h")
@release_options
def switchover_command(
    caller: ClusterSession, off: str | None, name: str | None, seconds: int
) -> None:
    """Prefer another node for a while; then the order counts again.

    `switchover off` ends it before its time.
    """
    if off:
        execute_request(
            caller, build_role_change_request(lambda release: release._replace(preferred=None))
        )
    view = fetch_cluster_view(load_cluster_endpoints(caller.state_dir))

    def change(release: Release) -> Release:
        least = 2 * release.settings.period_seconds
        if seconds < least:
            raise CommandError(
                f"switchover --for {seconds}s: it takes the nodes up to a run to move the role: use"
                f" {least:g}s or more."
            )
        return set_preferred_node(
            release, name or choose_switchover_target(release, view), caller.compute_expiry(seconds)
        )

    request = ChangeRequest(
        change,
        lambda view, release: view.active == (release.preferred and release.preferred.node),
        "the preferred node is not active",
        list_notices=describe_switchover_obstacles,
        should_stop_waiting=has_switchover_failed,
    )
    execute_request(caller, request)


def has_switchover_failed(view: ClusterView, release: Release) -> bool:
    """Whether the preferred node has heard of that, and can't take the role or has lost it."""
    for node in view.nodes:
        if release.preferred and release.preferred.node == node.node:
            forgets = "stopped_by_hand" in collect_reason_codes(
                node.get_reason_fields("reason")
            )  # in its next look
            return node.is_declining_role and not (
                forgets or find_lagging_nodes(view, release.generation)
            )
    return False


def describe_switchover_obstacles(view: ClusterView, release: Release) -> Iterator[str]:
    """What keeps the preferred node from taking the role, by its own word."""
    for node in view.nodes:
        if not release.preferred or node.node != release.preferred.node:
            continue
        if "application_failed" in collect_reason_codes(node.get_reason_fields("unfit")):
            yield f"{node.node} tries again: {node.unfit}."
        elif node.unfit or "unit_not_enabled" in collect_reason_codes(
            node.get_reason_fields("reason")
        ):
            yield f"{node.node} may not take the role: {node.unfit or node.reason}."


def choose_switchover_target(release: Release, view: ClusterView) -> str:
    """The next node in the order that could take the role; else one that rests, or ails."""
    passive = {node.node for node in view.nodes if node.role == "passive"} - {*release.drained}
    for name in (*list_eligible_nodes(view, release), *release.nodes):
        if name in passive:
            return name
    raise CommandError("no other node is seen that could take the role: `status` says why.")


@click.group("maintenance")
def maintenance_command() -> None:
    """Keep the role where it is for a while, unless its node fails."""


@maintenance_command.command("on")
@duration_option("30m")
@release_options
def maintenance_on_command(caller: ClusterSession, seconds: int) -> None:
    """No failback, no switchover and no new agent while it lasts.

    An active node that is lost, drained, or announced by Azure, has a successor as ever.
    """
    request = ChangeRequest(
        lambda release: release._replace(maintenance_until=caller.compute_expiry(seconds))
    )
    execute_request(caller, request)


@maintenance_command.command("off")
@release_options
def maintenance_off_command(caller: ClusterSession) -> None:
    """End it now."""
    execute_request(caller, ChangeRequest(lambda release: release._replace(maintenance_until=None)))


def parse_seconds_or_duration(text: str) -> int:
    """A number of seconds, or a time as the other verbs take it."""
    return int(text) if text.isdecimal() else parse_duration(text)


@click.command("failback")
@click.argument("rule", type=click.Choice(["auto", "after", "never"]))
@click.argument("seconds", type=parse_seconds_or_duration, metavar="[SECONDS]", required=False)
@release_options
def failback_command(caller: ClusterSession, rule: str, seconds: int | None) -> None:
    """Say when a preferred node takes the role back.

    `auto`: as soon as it can; `after` SECONDS, or a time like 10m; or `never`.
    """
    if (rule == "after") != (seconds is not None):
        raise CommandError("failback: use `auto`, `never`, or `after` with a time like 10m.")
    value = rule if seconds is None else seconds
    execute_request(caller, ChangeRequest(lambda release: set_failback(release, value)))


# ---- Keys


RELEASE_COMMANDS = (
    *(publish_command, order_command, drain_command, undrain_command, switchover_command),
    *(maintenance_command, failback_command, patch_command, keys_command),
)
