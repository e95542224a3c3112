"""Hold what the agent knows about its node during one pass of the main loop."""

import logging
import time
from collections.abc import Mapping
from pathlib import Path

from agent import ConfigError
from agent.config.identity import Identity
from agent.config.nodes_info import Nodes, find_node_by_vm_name, read_nodes
from agent.config.release import Release
from agent.config.settings import AgentSettings
from agent.protocol.context import ClusterContext, apply_release_directives
from agent.runtime.local_context import (
    load_cluster_context,
    plan_agent_update,
    refresh_local_service,
    should_hand_over_for_shutdown,
)
from agent.update.agent_trial import UPDATE_TASK, find_build_rejection
from agent.update.created_files import find_edited_file_warning
from agent.update.install_agent import find_outdated_files
from agent.update.os_patching import apply_patch_progress, read_patch_progress
from agent.util.containment import contain
from agent.util.paths import Paths


class LocalNode:
    """The node's identity and configuration, and how far it is behind the current release."""

    def __init__(
        self,
        identity: Identity,
        context: ClusterContext,
        settings: AgentSettings,
        paths: Paths,
        nodes: Nodes,
    ) -> None:
        self.identity = identity
        self.context = context
        self.settings = settings
        self.paths = paths
        self.nodes = nodes
        self.release: Release | None = None
        self.outdated_files: Mapping[Path, str] = {}  # These files differ from the release.
        self.edited_file_warning: str | None = None  # It names files whose edits will be lost.
        self.build_rejection: str | None = None  # It says why the release is not tried again.

    @property
    def addresses(self) -> dict[str, str]:
        """The IP address at which this node reaches each node, by node name."""
        key = f"{self.settings.peer_address}_ip"
        return {name: entry[key] for name, entry in self.nodes.items()}

    def apply_release(self, release: Release | None) -> None:
        """Adopt the cluster configuration (release) that the operator has published, if any."""
        if not release:
            return
        self.release = release
        self.nodes = release.nodes
        self.context = self.context._replace(generation=release.generation)
        with contain(UPDATE_TASK):
            self._compare_with_release(release)

    def _compare_with_release(self, release: Release) -> None:
        """Record what this node has yet to install, and whether an update is unfinished here."""
        self.build_rejection = find_build_rejection(self.paths, release.build)
        # There is nothing to compare until the first installation has finished.
        if self.paths.installed_flag.exists():
            self.outdated_files = find_outdated_files(self.paths, self.settings, release)
            self.edited_file_warning = find_edited_file_warning(self.paths)
        software = self.context.software._replace(is_proven=not self._is_mid_update())
        self.context = self.context._replace(software=software)

    def _is_mid_update(self) -> bool:
        """Return whether an agent or OS update is unfinished here, so that peers delay theirs."""
        is_patching = read_patch_progress(self.paths).is_in_progress
        may_be_rolled_back = self.context.software.on_trial
        return is_patching or may_be_rolled_back or bool(self.outdated_files)

    def build_context(self) -> ClusterContext:
        """Return the input of the next election cycle: local status and the operator's commands."""
        service = refresh_local_service(self.paths, self.context.service)
        stop_seconds = self.settings.timing.stop_seconds
        is_leaving = should_hand_over_for_shutdown(self.paths, service, stop_seconds)
        context = self.context._replace(service=service, is_leaving=is_leaving)
        if not self.release:
            return context  # The operator has not published any updates or commands yet.
        with contain(UPDATE_TASK):
            context = self._add_pending_update(context, self.release)
        return apply_release_directives(self.release, context, time.time())

    def _add_pending_update(self, context: ClusterContext, release: Release) -> ClusterContext:
        """Return the context with the agent update or OS update that this node should do next.

        An agent update takes priority over OS updates, unless those have already begun.
        """
        patch_progress = read_patch_progress(self.paths)
        context = apply_patch_progress(context, patch_progress, release)
        if patch_progress.is_in_progress or not self._needs_agent_update(release):
            return context
        changes_settings = self.paths.loader_conf in self.outdated_files
        update = plan_agent_update(release, changes_settings=changes_settings)
        return context._replace(software=context.software._replace(pending_update=update))

    def _needs_agent_update(self, release: Release) -> bool:
        """Return whether this node should install the published agent version or its files."""
        if self.build_rejection:
            return False  # That version was rolled back here, and is not tried again.
        return bool(self.outdated_files) or release.build != self.context.software.build


def load_local_node(
    identity: Identity, settings: AgentSettings, release: Release | None, paths: Paths
) -> LocalNode:
    """Load the node's configuration. Raise `ConfigError` if it is invalid or lacks this node."""
    nodes = release.nodes if release else read_nodes(paths)
    logging.info("List of nodes in cluster: %s", list(nodes))
    node_name = find_node_by_vm_name(nodes, identity.name)
    if not node_name:
        raise ConfigError(
            f"{paths.nodes_info}: the node list has no entry for this VM. Add {identity.name!r}.",
            path=paths.nodes_info,
        )
    logging.info("There are total: %d nodes in the cluster", len(nodes))
    context = load_cluster_context(paths, settings, nodes, node_name)
    logging.info(
        "Require minimum %d majority nodes to vote who's the active node", context.majority
    )
    node = LocalNode(identity, context, settings, paths, nodes)
    node.apply_release(release)
    return node
