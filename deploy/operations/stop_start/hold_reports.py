"""Ask the nodes for their state over SSH, for `stop` and `start`.

These commands must also work behind a jump host, where the nodes' status pages are out of reach.
"""

from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field
from functools import cached_property
from http import HTTPStatus
from typing import Annotated, Any, NamedTuple

from agent.config.release import Release
from agent.config.service_stop import ServiceStop
from agent.util.json_codec import from_json
from deploy import CommandError
from deploy.node_programs import hold_program
from deploy.operations.change.apply_release import (
    ClusterSession,
    publish_change,
    require_latest_release,
    require_root_for_lab,
)
from deploy.operations.change.release_site import open_release_site
from deploy.operations.change.signing_key import resolve_signing_key
from deploy.operations.nodes.access import NodeAccess, NodeAccessError, open_node_access
from deploy.operations.stop_start.start_monitor import NodeWatch
from deploy.release.edit import ReleaseEdit, drop_expired_directives, validate_may_sign
from deploy.release.service_stop import get_service_stop
from deploy.release.site_releases import Publication, SignedRelease
from deploy.review.cluster.refused_release import validate_release_not_refused
from deploy.review.cluster.upgrade_guard import validate_published_agent, validate_running_agents
from deploy.status.explaining.hints import format_name_list
from deploy.status.explaining.start_advice import VersionChoice, find_version_choice
from deploy.status.judging.running_cluster import RunningCluster
from deploy.status.reading.fetch import (
    PARSE_ERRORS,
    ClusterEndpoints,
    FetchResult,
    load_cluster_endpoints,
    sanitize_json,
)
from deploy.status.reading.node_view import NodeView, build_node_view


class HoldState(NamedTuple):
    """What `hold_program` reports about a node, besides its status."""

    has_role: Annotated[bool, "has_role"]  # The node is active, or is starting the service.
    is_held: Annotated[bool, "is_held"]
    recorded_units: Annotated[tuple[str, ...], "recorded_units"]  # These are stopped manually.
    directories: Annotated[tuple[str, ...], "directories"]
    running_units: Annotated[tuple[str, ...], "running_units"] = ()
    cron_files: Annotated[tuple[str, ...], "cron_files"] = ()  # These run jobs on the active node.
    obstacle: Annotated[str, "obstacle"] = ""  # Why a hold could not be confirmed.
    killed_units: Annotated[tuple[str, ...], "killed_units"] = ()  # These did not stop in time.
    writer: Annotated[str, "writer"] = ""  # A process that writes to the data of a stopped service.
    mount_units: Annotated[tuple[str, ...], "mount_units"] = ()  # These are part of the service.
    installed_hash: Annotated[str, "installed_hash"] = ""  # The end of the version's name.
    has_files: Annotated[Mapping[str, bool], "has_files"] = {}  # This has each mounted directory.
    # This is None if the node does not have the shared disk.
    is_restore_unfinished: Annotated[bool | None, "restore_unfinished"] = None


class NodeReport(NamedTuple):
    """The state of a node at one moment."""

    view: NodeView
    hold: HoldState

    def has_version(self, version: str) -> bool:
        """Return whether the node has installed a version, whether or not that has served."""
        if self.view.application:
            return self.view.application == version
        return bool(self.hold.installed_hash) and version.endswith(self.hold.installed_hash)

    @property
    def installed_version(self) -> str:
        """The name of the node's version, or only its hash if it has not served, or else ""."""
        return self.view.application or self.hold.installed_hash


@dataclass
class NodeSurvey:
    """A cluster's latest release, and the reports of the nodes that could be reached."""

    session: ClusterSession
    signed_release: SignedRelease  # The release that the command has found.
    release: Release  # The release that is in effect.
    reports: dict[str, NodeReport] = field(default_factory=dict)
    errors: dict[str, str] = field(default_factory=dict)  # Why each other node is missing.
    published_release: SignedRelease | None = None

    @cached_property
    def access(self) -> NodeAccess:
        """The way onto the nodes."""
        return open_node_access(self.session.state_dir)

    @cached_property
    def cluster(self) -> ClusterEndpoints:
        """The addresses of the nodes and of the load balancer."""
        return load_cluster_endpoints(self.session.state_dir)

    @cached_property
    def watch(self) -> NodeWatch:
        """What the waits of `start` have noticed about the nodes."""
        return NodeWatch(self.session.echo, lost_nodes=self.errors)

    @property
    def views(self) -> list[NodeView]:
        """The status of the nodes that could be reached."""
        return [report.view for report in self.reports.values()]

    @property
    def stop(self) -> ServiceStop:
        """The stop that the release records."""
        return get_service_stop(self.release) or ServiceStop()

    @property
    def undrained_nodes(self) -> list[str]:
        """The nodes that the release allows to become active."""
        return [name for name in self.release.nodes if name not in self.release.drained]

    @property
    def publication(self) -> Publication:
        """The release that the command has found, and the one that it has last published."""
        return Publication(self.signed_release, self.published_release or self.signed_release)

    @property
    def switchover_until(self) -> int:
        """The time at which the release's switchover ends, or 0 if it has none."""
        return self.release.preferred.until if self.release.preferred else 0

    def publish(self, edit: ReleaseEdit) -> None:
        """Publish a change of the release."""
        self.published_release = publish_change(self.session, edit).after
        self.release = self.published_release.release

    def fetch_reports(self) -> None:
        """Ask each node for its report, and note why the others cannot be reached."""
        self.reports = {}
        self.errors = {}
        for name in self.release.nodes:
            try:
                self.reports[name] = self.fetch_report(self.access.require_node(name))
            except NodeAccessError as error:
                self.errors[name] = str(error)

    def fetch_report(
        self,
        name: str,
        function: Callable[..., dict[str, Any]] = hold_program.read_report,
        *arguments: object,
    ) -> NodeReport:
        """Run a function of `hold_program` that returns a report. Raises `NodeAccessError`."""
        fields = self.access.call(name, function, *arguments)
        try:
            status = FetchResult(HTTPStatus.OK, fields["date"], fields.pop("status").encode())
            probe = FetchResult(HTTPStatus.OK if fields["has_probe"] else HTTPStatus.NOT_FOUND)
            hold: HoldState = from_json(HoldState, sanitize_json(fields))
        except (AttributeError, *PARSE_ERRORS) as error:
            raise NodeAccessError(f"{name} sent an answer that cannot be read.") from error
        node = next(node for node in self.cluster.nodes if node.name == name)
        return NodeReport(build_node_view(node, probe, status), hold)

    def compare_versions(self, holder: NodeReport) -> VersionChoice | None:
        """Return both versions if the node with the data would not start the published one."""
        application = self.release.application
        if not application or application.is_preinstalled:
            return None
        if holder.has_version(application.version):
            return None
        return find_version_choice(
            holder.view,
            self.views,
            self.stop,
            installed=holder.installed_version,
            published=application.version,
        )

    def describe_running_restore(self) -> Iterator[str]:
        """Yield a warning if the operator has started a database during the stop."""
        for view, hold in self.reports.values():
            units = [unit for unit in hold.running_units if unit not in hold.mount_units]
            if hold.is_held and hold.has_role and units and view.stopped_units:
                yield (
                    f"warning: this stops {format_name_list(units)} on {view.node},"
                    " which interrupts any dump that is still loading."
                )

    def validate_role_holder_is_reached(self) -> None:
        """Raise `CommandError` if this computer cannot log in to the node that the others elect."""
        for view in self.views:
            candidate = view.vote.candidate if view.vote else None
            if candidate in self.errors and candidate not in view.unreachable_peers:
                raise CommandError(
                    f"Nothing was changed, because {candidate} has the active role, and this"
                    f" computer cannot log in to it. {self.errors[candidate]}"
                )


def survey_nodes(session: ClusterSession) -> NodeSurvey:
    """Fetch the latest release and each node's report, and change nothing.

    Raise `CommandError` if the operator may not sign releases, or if the agent is too old.
    """
    load_cluster_endpoints(session.state_dir)  # Reject an invalid cluster first.
    require_root_for_lab(session.state_dir)
    key = resolve_signing_key(session.signing_key, session.state_dir)
    with open_release_site(session.state_dir) as site:
        latest = require_latest_release(site, session.state_dir, key)
        validate_published_agent(site, latest.release)
        validate_release_not_refused(
            RunningCluster(site, latest.release, session.state_dir), latest
        )
    validate_may_sign(latest.release, key)
    survey = NodeSurvey(session, latest, drop_expired_directives(latest.release, session.now()))
    survey.fetch_reports()
    validate_running_agents(survey.views)
    return survey
