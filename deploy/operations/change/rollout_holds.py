"""Find what keeps the nodes from rolling out a version or an agent."""

from agent.config.release import Release
from agent.util.clocks import format_utc
from deploy.operations.change.left_data import describe_waiting_move
from deploy.release.service_stop import get_service_stop
from deploy.status.explaining.hints import format_name_list
from deploy.status.explaining.unfinished_stop import is_service_stopped
from deploy.status.judging.cluster_view import ClusterView


def is_stopped(view: ClusterView, release: Release) -> bool:
    """Return whether `stop` keeps the service from running."""
    stop = get_service_stop(release)
    return bool(stop and stop.node) or is_service_stopped(view.nodes)


def find_rollout_hold(view: ClusterView, release: Release, now: float) -> str | None:
    """Return which action of an operator holds rollouts back and how to end it, or None."""
    if is_stopped(view, release):
        return (
            "`stop` is in effect, which holds rollouts back. When the data is ready, run"
            " `active-passive start`."
        )
    if release.is_in_maintenance(now):
        end = format_utc(release.maintenance_until or 0)
        return (
            f"Maintenance mode holds rollouts back until {end}. To end it earlier, run"
            " `active-passive maintenance off`."
        )
    if release.preferred and release.preferred.until > now:
        return (
            f"A switchover to {release.preferred.node} holds rollouts back until"
            f" {format_utc(release.preferred.until)}. To end it earlier, run"
            " `active-passive switchover off`."
        )
    active = view.active_node
    # On a node whose version is still on trial, a unit that has ended counts as a failure instead.
    if active and active.application and (units := active.stopped_units or active.stopped_triggers):
        return (
            f"An operator has stopped {format_name_list(units)} on {active.node}, which holds"
            f" rollouts back. When that work is done, run `active-passive shell {active.node} --"
            f" systemctl start {' '.join(units)}`."
        )
    return None


def list_updating_nodes(view: ClusterView, release: Release) -> list[str]:
    """Return the undrained nodes on which a release's agent or its files have yet to pass a trial.

    A setting such as `pause_seconds` changes those files.
    """
    return [
        node.node
        for node in view.nodes
        if node.release and node.node not in release.drained
        if node.release.running_build != release.build or not node.release.has_agent_passed_trial
    ]


def find_update_obstacle(view: ClusterView, release: Release, now: float) -> str | None:
    """Return why the nodes cannot finish updating their agent and what to do, or None."""
    names = list_updating_nodes(view, release)
    active = view.active_node
    if not names or not active:
        return None
    if release.is_in_maintenance(now):
        return find_rollout_hold(view, release, now)
    down = active.unreachable_peers
    if len(release.nodes) - len(down) - 1 <= len(release.nodes) // 2:
        return (
            f"Without {format_name_list(down)}, the cluster would lose its quorum during the update"
            " of another node. The update continues when enough nodes are back."
        )
    if names != [active.node]:
        return None
    hold = find_rollout_hold(view, release, now)
    if not hold and active.successors == ():
        return (
            f"{active.node} must hand the service over first, and no standby can take it. To see"
            " why, run `active-passive status`."
        )
    # The rollout of a new version moves the service, which lets the node update.
    has_version = not release.application or active.application == release.application.version
    return hold or (describe_waiting_move(view) if has_version else None)
