"""Find the reasons for which `publish --strict` refuses to publish where nobody is watching."""

from agent import __version__
from agent.config.release import Release
from deploy import CommandError
from deploy.operations.change.apply_release import (
    ClusterSession,
)
from deploy.operations.change.rollout_holds import find_rollout_hold, is_stopped
from deploy.operations.change.rollout_progress import get_version
from deploy.operations.change.verdict import ReleaseWatcher, is_in_effect_despite_hold
from deploy.release.site_releases import SignedRelease, is_already_published
from deploy.status.judging.cluster_view import (
    ClusterView,
    poll_cluster_views,
)
from deploy.status.judging.version_state import (
    VersionState,
    judge_version,
)
from deploy.status.reading.fetch import (
    ClusterEndpoints,
    load_cluster_endpoints,
)
from deploy.status.reading.port_probe import (
    omit_port_test,
)

FIREWALL_WAIT_SECONDS = 90.0
"""How long the nodes may take to answer, because a new firewall rule does not work at once."""


def make_refusal(reason: str) -> CommandError:
    """Return the error with which `--strict` declines to publish."""
    return CommandError(f"Nothing was published. {reason}")


def validate_agent_is_kept(previous: Release, release: Release) -> None:
    """Raise `CommandError` if a release would give the nodes another agent."""
    if release.files != previous.files:
        raise make_refusal(
            f"--strict does not change the nodes' agent. The cluster has build {previous.build},"
            f" and this installation has build {release.build} (version {__version__}). Install"
            " the commit that the operators use. To change the agent, run `active-passive publish`"
            " without --strict, and watch the update."
        )


def wait_for_nodes(session: ClusterSession) -> None:
    """Wait until the active node or all nodes answer. Raise `CommandError` if no node does."""
    cluster = omit_port_test(load_cluster_endpoints(session.state_dir))
    for poll_count, view in enumerate(poll_cluster_views(cluster, FIREWALL_WAIT_SECONDS)):
        if view.active or all(node.has_fresh_status for node in view.nodes):
            return
        if poll_count == 0:
            session.echo(f"Waiting up to {FIREWALL_WAIT_SECONDS:.0f} s for the nodes to answer.")
    validate_some_node_answers(view, cluster)


def validate_some_node_answers(view: ClusterView, cluster: ClusterEndpoints) -> None:
    """Raise `CommandError` if no node reports its present state to this computer."""
    if any(node.has_fresh_status for node in view.nodes):
        return
    first = view.nodes[0]
    raise make_refusal(
        f"No node answers on port {cluster.cluster_port}, so --strict could not follow a rollout"
        f" ({first.node} at {first.public_ip}: {first.reason}). Admit this computer to that port in"
        " the nodes' firewall, as docs/github-actions.md shows. If it is admitted, run"
        " `active-passive status` on an operator's computer."
    )


def find_missing_canary(view: ClusterView, previous: Release, release: Release) -> str | None:
    """Return that a version needs a trial although all standbys are drained, or None."""
    version = get_version(release)
    undrained = [node for node in view.nodes if node.node not in release.drained]
    if version is None or len(undrained) != 1:
        return None
    node = undrained[0]
    if judge_version(node, version) == VersionState.INSTALLED:
        return None
    # A node without a proven version may be the canary itself, or may be repairing its first setup.
    if not node.application and (version == get_version(previous) or not node.is_elected):
        return None
    return (
        f"Version {version} needs a trial on a standby, but all nodes except {node.node} are"
        " drained. To let a standby install it, run `active-passive undrain NODE`."
    )


def validate_rollout_can_begin(
    watcher: ReleaseWatcher, previous: SignedRelease, release: Release
) -> None:
    """Raise `CommandError` if a rollout is needed, and an operator's action holds it back."""
    view, now = watcher.view, watcher.session.now()
    validate_some_node_answers(view, watcher.cluster)
    if is_already_published(previous, release, now) and is_in_effect_despite_hold(view, release):
        return
    if hold := find_rollout_hold(view, release, now):
        if is_stopped(view, release):
            hold += " To publish a correction for `start`, omit --strict."
        raise make_refusal(hold)
    if problem := find_missing_canary(view, previous.release, release):
        raise make_refusal(problem)
