"""Work out what the operator should do about problems that no single reason code describes."""

import time
from collections.abc import Iterator
from contextlib import suppress
from queue import Empty, SimpleQueue
from threading import Thread

from agent import ConfigError
from agent.config.release import MAX_RELEASE_BYTES, Release, parse_release
from agent.util.clocks import format_utc
from agent.util.http_types import RequestError
from deploy.release.publish import CURRENT_RELEASE_PATH
from deploy.status.cluster_view import ClusterView, Verdict, format_name_list
from deploy.status.fetch import FETCH_TIMEOUT_SECONDS
from deploy.status.hints import CONFIG_CHECK_HINT, find_hint, is_covered_by_warning
from deploy.status.node_view import PEER_RESPONDS, NodeView

FAILOVER_PROGRESS_CODES = {"just_booted", "starting", "stopping", "waits_for_votes"}
"""The reason codes of a failover that is expected to finish without help."""


def list_next_steps(view: ClusterView, *, is_lab: bool) -> Iterator[str]:
    """Yield advice on unreachable nodes, broken links, and nodes that avoid the active role."""
    if not view.is_reachable and not is_lab:
        yield (
            "No node responds. Check that the VMs are running, and that ssh_from or http_from in"
            " cluster.toml allows this computer's address."
        )
        return
    for node in view.nodes:
        reason = node.get_reason_fields("reason")
        hint = find_hint(reason, node.node)
        if not node.is_reachable:
            yield _advise_on_missing_status(view, node, is_lab=is_lab)
        elif node.role == "unknown":
            yield _advise_on_unknown_role(node)
        elif hint and not is_covered_by_warning(reason, node.warnings):
            yield f"{hint}."
        if node.get_reason_fields("updates").get("code") == "updates_failed":
            yield (
                f"After fixing the cause of the failed updates on {node.node}, start the updates"
                " again: `active-passive patch`."
            )
    codes = {node.get_reason_fields("reason").get("code") for node in view.nodes}
    if view.verdict == Verdict.NO_ACTIVE_NODE and codes & FAILOVER_PROGRESS_CODES:
        yield "A failover is in progress. To follow it, run: `active-passive watch`."
    yield from _advise_on_broken_links(view, is_lab=is_lab)
    if view.verdict == Verdict.MULTIPLE_ACTIVE:
        yield "Make sure that neither your application nor a cache serves /probe.html."


def _advise_on_missing_status(view: ClusterView, node: NodeView, *, is_lab: bool) -> str:
    """Return what to do about a node that did not return a valid status."""
    name = node.node
    if node.probe_code is not None:  # Apache responds, but does not serve the status.
        return f"{CONFIG_CHECK_HINT.format(node_argument=name)}."
    if _is_reached_by_peers(view, name):
        return (
            f"{name} is running, because other nodes can reach it. Check the network and the"
            f" firewall between this computer and {name}."
        )
    if node.is_refusing_connections:
        return (
            f"{name} is running, but its Apache is not. To see why, run:"
            f" `active-passive shell {name} -- systemctl status 'apache2*'`. Then start the unit"
            " that is not running."
        )
    if is_lab:
        power_hint = f"If {name} is powered off, start it: `active-passive lab on {name}`."
    else:
        power_hint = f"If {name} is powered off, start its VM, for example in the Azure portal."
    return (
        f"{power_hint} If {name} is running, check its network, and check its Apache:"
        f" `active-passive shell {name} -- systemctl status 'apache2*'`."
    )


def _advise_on_unknown_role(node: NodeView) -> str:
    """Return what to do about a node whose status is stale or contradicts its health probe."""
    if not node.is_stale:
        return f"{CONFIG_CHECK_HINT.format(node_argument=node.node)}."
    return (
        f"The agent on {node.node} has stopped or hangs. To see why, run:"
        f" `active-passive logs {node.node}`. If the agent was stopped, start it:"
        f" `active-passive shell {node.node} -- systemctl start loader.timer`."
    )


def _advise_on_broken_links(view: ClusterView, *, is_lab: bool) -> Iterator[str]:
    """Yield advice if nodes that all respond to this computer cannot reach each other."""
    running = {node.node for node in view.nodes if node.is_reachable}
    links = {
        " and ".join(sorted((node.node, peer)))
        for node in view.nodes
        for peer in running.intersection(node.unreachable_peers)
    }
    if not links:
        return
    problem = f"The network connection is down between {', and between '.join(sorted(links))}."
    if is_lab:
        yield f"{problem} To restore the lab's network, run: `active-passive lab heal`."
    else:
        yield (
            f"{problem} Check the firewalls and routes between these nodes. To see the connection"
            " errors, run: `active-passive check`."
        )


def _is_reached_by_peers(view: ClusterView, name: str) -> bool:
    return any(node.peer_responses.get(name) == PEER_RESPONDS for node in view.nodes)


def list_down_nodes(view: ClusterView) -> list[str]:
    """Return the nodes that neither this computer nor any other node can reach."""
    if not view.is_reachable:
        return []  # The fault may be in this computer's network.
    return [
        node.node
        for node in view.nodes
        if not node.is_reachable and not _is_reached_by_peers(view, node.node)
    ]


def describe_blocked_updates(view: ClusterView, release: Release | None) -> str | None:
    """Say which unreachable nodes hold up the operating system updates, or return None.

    Nodes that have finished their updates report nothing about them. Only `release` then shows
    that updates are due. It is None if it could not be fetched.
    """
    awaited_nodes = list_down_nodes(view)
    due_at = 0
    if release:
        due_at = release.find_patch_install_time(time.time())
        if due_at == release.patch_requested_at and release.patch_skipped_node in awaited_nodes:
            awaited_nodes.remove(release.patch_skipped_node)
    if not awaited_nodes:
        return None
    names = format_name_list(awaited_nodes)
    codes = {
        node.get_reason_fields("updates").get("code") for node in view.nodes if not node.drained
    }
    if "updates_wait" in codes or (due_at and "updating" in codes):
        message = (
            f"The operating system updates are waiting for {names}, which cannot be reached."
            " They continue when every node is back, for example after a reboot."
        )
        if len(awaited_nodes) > 1:
            return message
        return (
            f"{message} If {names} will stay down and the updates did not cause that, skip it:"
            f" `active-passive patch --without {names}`."
            " In a cluster of three nodes, each reboot then causes an outage."
        )
    if due_at and codes == {None}:
        return (
            f"The operating system updates that started at {format_utc(due_at)} are waiting for"
            f" {names}, unless the updates there finished before the node became unreachable."
            f" No other node has updates left. To skip {names}, run: `active-passive patch off`."
        )
    return None


def fetch_unverified_release(web_site: str) -> Release | None:
    """Return the current release from the release web site, or None on any failure or timeout.

    Its signature is not checked, so it may only be used to choose a hint.
    """
    # This imports requests, which is slow to import and rarely needed.
    from agent.util.http_client import create_session, http_request  # noqa: PLC0415

    url = f"{web_site.rstrip('/')}/{CURRENT_RELEASE_PATH}"
    session = create_session()
    # The operator's computer may need a proxy, and that proxy's certificate.
    session.trust_env = True
    environment = session.merge_environment_settings(url, {}, stream=True, verify=None, cert=None)
    session.proxies = environment["proxies"]
    session.verify = environment["verify"]
    results: SimpleQueue[Release | None] = SimpleQueue()

    def fetch() -> None:
        release = None
        with session, suppress(RequestError, ConfigError):
            response = http_request(session, url, max_body_bytes=MAX_RELEASE_BYTES)
            release = parse_release(response.body)
        results.put(release)

    # The timeout of `requests` does not limit the total time, but a thread can be abandoned.
    Thread(target=fetch, daemon=True).start()
    try:
        return results.get(timeout=FETCH_TIMEOUT_SECONDS)
    except Empty:
        return None
