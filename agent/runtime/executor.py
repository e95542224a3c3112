"""Does what a look decides: it asks peers, and writes files, the probe and the service's state."""

import contextlib
import json
import logging
import time
from collections.abc import Callable, Iterable, Mapping
from pathlib import Path

from agent import ConfigError
from agent.config.identity import Identity
from agent.config.keys import read_keys
from agent.config.nodes_info import Nodes, find_node_by_vm_name, read_nodes
from agent.config.release import Release
from agent.config.settings import MAX_STOP_SECONDS, AgentSettings
from agent.protocol.context import (
    AGENT_UPDATE_REASON,
    ClusterContext,
    LocalStatus,
    PendingUpdate,
    UpdateKind,
    apply_release_directives,
)
from agent.protocol.marker import format_marker
from agent.protocol.state import (
    STARTING_OR_SERVING,
    ElectionState,
    RolePhase,
    load_highest_voted_term,
    load_state,
)
from agent.rules.effects import (
    Advertise,
    CycleResult,
    CycleSteps,
    Demote,
    Effect,
    ExtendLease,
    OutgoingMarkers,
    PollPeers,
    RenewLease,
    RetryUnits,
    SaveState,
    Sleep,
    StartService,
)
from agent.rules.observation import EffectResult, Observation
from agent.runtime.history import HistoryRecorder, ProbeCreation, ProbeRemoval
from agent.runtime.keeper import demote_node, ensure_keeper, is_lease_valid, write_lease_deadlines
from agent.runtime.os_patching import apply_patch_progress, read_patch_progress
from agent.runtime.peer_client import PeerClient, format_node_url
from agent.service.controller import ServiceController
from agent.service.records import enabled_units, known_units
from agent.service.status import ServiceState
from agent.update.install import find_outdated_files
from agent.update.manifest import find_edited_file_warning
from agent.update.trial import find_build_rejection
from agent.util.background import BackgroundTasks
from agent.util.clocks import read_raw_clock
from agent.util.files import hash_file, read_optional_text, remove_path, write_atomic
from agent.util.http_types import HttpResponse
from agent.util.json_codec import to_json
from agent.util.paths import Paths
from agent.util.reason import Reason
from agent.util.systemctl import notify_watchdog

PREFETCH_LEAD_SECONDS = 0.5  # an answer from the web site comes within that
FSCK_TIMEOUT_SECONDS = 86_400.0  # for the largest disk that Azure has, if it has errors


class EffectExecutor:
    """The node on which this agent runs, as `look` reads and changes it."""

    def __init__(
        self,
        identity: Identity,
        members: ClusterContext,
        settings: AgentSettings,
        paths: Paths,
        state: ElectionState,
        *,
        nodes: Nodes,
    ) -> None:
        self.identity = identity
        self.context, self.settings, self.paths, self.nodes = members, settings, paths, nodes
        self.history = HistoryRecorder(paths, state)
        self.release: Release | None = None
        self.outdated_files: Mapping[Path, str] = {}  # files that the release has otherwise
        self.edited_file_warning: str | None = None  # which of them somebody has changed in vain
        self.build_rejection: str | None = None  # why this node does not try the release any more
        self.peer_client = PeerClient(members, state)
        self.prefetch: Callable[[], None] = lambda: None  # asks for what the next one goes by
        self.term, self.role, self.voted_for = 0, state.role, ""  # of the last saved state
        self.highest_voted_term = load_highest_voted_term(paths)
        self.systemd_tasks = BackgroundTasks()
        units = members.local.service_units
        self.service = ServiceController(
            paths, units, members.timing, self.systemd_tasks.create_worker()
        )

    @property
    def addresses(self) -> dict[str, str]:
        """The address at which this node asks each node."""
        key = f"{self.settings.peer_address}_ip"
        return {name: entry[key] for name, entry in self.nodes.items()}

    def apply_release(self, release: Release | None) -> None:
        """Let a release take effect. Raises `BadInput`."""
        if not release:
            return
        self.release, self.nodes, paths = release, release.nodes, self.paths
        if paths.installed_flag.exists():
            self.outdated_files = find_outdated_files(paths, self.settings, release)
            self.edited_file_warning = find_edited_file_warning(paths)
        self.build_rejection = find_build_rejection(paths, release.build)
        is_half_updated = read_patch_progress(paths).is_in_progress
        proven = not (self.context.local.on_trial or self.outdated_files or is_half_updated)
        members = self.context.with_local_status(is_proven=proven)
        self.context = members._replace(generation=release.generation)

    def build_context(self) -> ClusterContext:
        """The cluster as the release in effect wants it at this moment."""
        unsaved, enabled = self.paths.disk_flush_flag.exists(), enabled_units(self.paths)
        members = self.context.with_local_status(
            has_unflushed_data=unsaved, is_leaving=self.is_leaving(unsaved)
        )
        members = members.with_local_status(enabled_units=enabled)
        if self.paths.disk_check_flag.exists():  # another node would have to start the check again
            members = members.with_local_status(start_seconds=FSCK_TIMEOUT_SECONDS)
        if not self.release:
            return members
        updates, build = read_patch_progress(self.paths), self.release.build
        members = apply_patch_progress(members, updates, self.release)
        is_behind = bool(self.outdated_files) or build != members.local.build
        if is_behind and not (self.build_rejection or updates.is_in_progress):
            settings = f"to change its settings (release {self.release.generation})"
            of_settings = Reason("new_settings", settings)
            why = (
                of_settings
                if self.paths.loader_conf in self.outdated_files
                else AGENT_UPDATE_REASON
            )
            members = members.with_local_status(
                pending_update=PendingUpdate(UpdateKind.AGENT, build, why)
            )
        return apply_release_directives(self.release, members, time.time())

    def is_leaving(self, unsaved: bool) -> bool:
        """Whether a planned stop has begun. What was copied to the disk is saved first, in time."""
        with contextlib.suppress(OSError):
            since_seconds = time.time() - self.paths.leaving_flag.stat().st_mtime
            most_seconds = MAX_STOP_SECONDS - self.settings.timing.stop_seconds
            return not unsaved or since_seconds > most_seconds
        return False

    def observe(self) -> Observation:
        """The time, and whether the probe is there, or may be created in this tenure."""
        # The wall clock first: if the machine pauses in between, Apache's limit is too early.
        wall_seconds, now = time.time(), read_raw_clock()
        has_role = self.role in STARTING_OR_SERVING
        has_probe = not self.has_term_ended() if has_role else self.paths.probe.exists()
        frozen = (read_optional_text(self.paths.frozen_disk_term) or "").strip()
        return Observation(
            now, wall_seconds, has_probe, service=self.service.status, frozen_disk_term=frozen
        )

    def has_term_ended(self) -> bool:
        """Whether this tenure was ended. Then Apache refuses the probe, whether it exists or not.

        If only the probe is missing, somebody else deleted it, perhaps to deploy a web site.
        """
        is_refused = (read_optional_text(self.paths.lease_until) or "").strip() == "0"
        is_gone = self.role == RolePhase.SERVING and not self.paths.probe.exists()
        return is_refused or (is_gone and not is_lease_valid(self.paths))

    def drive_cycles(self, steps: CycleSteps) -> Iterable[CycleResult]:
        """Do every effect of a run, and return the outcome of each look."""
        with contextlib.suppress(StopIteration):
            effect = next(steps)
            while True:
                result = EffectResult()
                try:
                    if isinstance(effect, CycleResult):
                        yield effect
                    else:
                        result = self.execute(effect)
                except OSError as error:
                    effect = steps.throw(error)
                else:
                    effect = steps.send(self.observe()._replace(effect_result=result))

    def execute(self, effect: Effect) -> EffectResult:
        """Perform one effect and return its result. Raises `OSError`."""
        match effect:
            case PollPeers(wait_for, is_first):
                return EffectResult(responses=self.poll_peers(wait_for, is_first))
            case Demote(why):
                return EffectResult(succeeded=self.demote(why))
            case RenewLease(fence_at, probe_expires_at, create_probe):
                renew = self.promote if create_probe else self.renew_lease
                return EffectResult(succeeded=renew(fence_at, probe_expires_at))
            case SaveState(state):
                self.save_state(state)
            case Advertise(markers):
                self.advertise(markers)
            case StartService(term, until_seconds):
                self.service.start_service(term, until_seconds)
            case RetryUnits(units):
                self.service.retry_units(units)
            case ExtendLease(until_seconds):
                self.extend_lease(until_seconds)
            case Sleep(seconds):
                self.sleep(seconds)
            case _:
                raise TypeError(f"unknown effect: {effect!r}")
        return EffectResult()

    def demote(self, why: Reason | None) -> bool:
        """Remove the probe. False if it is still there."""
        self.service.invalidate_status()
        if why:
            removed_at = time.time() if self.paths.probe.exists() else None
            self.history.probe_changes.append(ProbeRemoval(removed_at, why))
        return demote_node(self.paths)

    def sleep(self, seconds: float) -> None:
        """Wait. In time for the next look, ask what that should go by."""
        notify_watchdog()
        ends = time.monotonic() + seconds
        if seconds > PREFETCH_LEAD_SECONDS:
            time.sleep(seconds - PREFETCH_LEAD_SECONDS)
            self.prefetch()
        time.sleep(max(0.0, ends - time.monotonic()))

    def poll_peers(
        self, wait_for: frozenset[str], is_first_poll: bool = True
    ) -> dict[str, HttpResponse]:
        """Ask all peers, and systemd, at once. A late answer counts in a later poll."""
        self.service.submit_status_query(is_first_poll=is_first_poll)
        port = self.settings.cluster_port
        sites = {name: format_node_url(address, port) for name, address in self.addresses.items()}
        replies = self.peer_client.poll(sites, wait_for)
        self.service.collect_status(has_role=self.role != RolePhase.PASSIVE)
        is_unheard = (
            self.service.status.state == ServiceState.STOPPED
            and not self.paths.start_allowed_flag.exists()
        )
        if (
            self.role == RolePhase.STARTING and is_unheard
        ):  # systemd was busy until the last run ended
            self.service.invalidate_status(pending_start_term=self.term)
        return replies

    def save_state(self, state: ElectionState) -> None:
        """Save the state, before anything that depends on it is shown."""
        if state.vote and state.vote.candidate != self.voted_for:
            self.voted_for = state.vote.candidate
            promise_seconds = state.vote.promise_seconds
            logging.info("Vote for %s (promise of %g s)", self.voted_for, promise_seconds)
        if (
            state.highest_voted_term != self.highest_voted_term
        ):  # must survive a reboot, so it is first
            write_atomic(
                self.paths.highest_voted_term,
                json.dumps(to_json(state.highest_voted_term)),
                sync=True,
            )
            self.highest_voted_term = state.highest_voted_term
        write_atomic(self.paths.state, json.dumps(to_json(state)))
        self.term, self.role = state.term, state.role
        self.paths.boot_timestamp.unlink(missing_ok=True)

    def advertise(self, markers: OutgoingMarkers) -> None:
        """Write or remove all markers. Then raise the first `OSError`, if there was one."""
        trouble: OSError | None = None
        for name in self.context.peers:
            path = self.paths.document_root / f"{name}.html"
            try:
                if name in markers:
                    write_atomic(path, format_marker(self.context, *markers[name]))
                else:
                    remove_path(path)
            except OSError as error:
                trouble = trouble or error
        if trouble:
            raise trouble

    def can_renew_lease(self, fence_at: float) -> bool:
        """Return whether the new deadline is still ahead, and nothing has ended this term."""
        if read_raw_clock() >= fence_at:
            return False
        return self.role == RolePhase.PASSIVE or not self.has_term_ended()

    def promote(self, fence_at: float, probe_expires_at: float) -> bool:
        """Renew the lease and create this term's probe. Return False if the term has ended."""
        if not self.can_renew_lease(fence_at):
            self.service.pending_start_term = 0
            return False
        self.write_lease_files(fence_at, probe_expires_at)
        if not self.create_probe(fence_at):
            return False
        self.service.inhibit_units(())  # from now on, somebody may start what they stopped
        remove_path(self.paths.killed_units)
        self.history.probe_changes.append(ProbeCreation(time.time(), self.term))
        return True

    def renew_lease(self, fence_at: float, probe_expires_at: float) -> bool:
        """Renew the lease, and restore a deleted probe. Return False if the term has ended."""
        if not self.can_renew_lease(fence_at):
            self.service.pending_start_term = 0
            return False
        is_deleted = self.role == RolePhase.SERVING and not self.paths.probe.exists()
        self.write_lease_files(fence_at, probe_expires_at)
        if is_deleted:
            return self.create_probe(fence_at)
        if self.service.pending_start_term:
            self.service.start_service(self.service.pending_start_term, fence_at)
        return self.paths.probe.exists() or self.paths.staged_probe.exists()

    def write_lease_files(self, until_seconds: float, limit_seconds: float) -> None:
        """Tell keeper and Apache. A staged probe shows, until there is one, that neither acted."""
        write_lease_deadlines(
            self.paths, self.term, until_seconds, self.context.timing.kill_seconds
        )
        ensure_keeper(self.paths, self.term)
        if not self.paths.probe.exists():
            content = f"<!doctype html><title>{self.context.node_name} is active</title>\n"
            write_atomic(self.paths.staged_probe, content)
        limit = time.strftime("%Y%m%d%H%M%S", time.gmtime(limit_seconds))
        write_atomic(self.paths.lease_until, limit)

    def create_probe(self, until_seconds: float) -> bool:
        """Create it, unless the lease is over: after a pause, its keeper may have acted already."""
        logging.info("Creating %s", self.paths.probe)
        if read_raw_clock() >= until_seconds:
            return False
        self.paths.staged_probe.replace(self.paths.probe)
        return True

    def extend_lease(self, until_seconds: float) -> None:
        """Give the service that is being stopped more time. It has stopped if there is no lease."""
        if self.paths.lease.exists() and read_raw_clock() < until_seconds:
            write_lease_deadlines(
                self.paths, self.term, until_seconds, self.context.timing.kill_seconds
            )


def create_executor(
    identity: Identity, settings: AgentSettings, release: Release | None, paths: Paths
) -> tuple[EffectExecutor, ElectionState]:
    """Read what a run begins with: the node and its state. Raises `BadInput`."""
    nodes = release.nodes if release else read_nodes(paths)
    logging.info("List of nodes in cluster: %s", list(nodes))
    if not (me := find_node_by_vm_name(nodes, identity.name)):
        raise ConfigError(
            f"{paths.nodes_info}: {identity.name!r}, this node, is not in it: add it."
        )
    logging.info("There are total: %d nodes in the cluster", len(nodes))
    # A service that joined after the times were read would have no time to stop.
    service = known_units(paths) if settings.timing.stop_seconds else ()
    on_trial = bool(read_optional_text(paths.legacy_trial)) or paths.rollback_list.exists()
    condition = LocalStatus(
        build=hash_file(paths.agent_file)[:12],
        is_proven=not on_trial,
        on_trial=on_trial,
        stop_when_unfit=settings.unhealthy == "stop",
        service_units=service,
        start_seconds=settings.start_seconds,
    )
    cluster = tuple(nodes), tuple(read_keys(paths)), settings.timing
    members = ClusterContext(me, *cluster, local=condition)
    needed = members.majority
    logging.info("Require minimum %d majority nodes to vote who's the active node", needed)
    state = load_state(paths, settings.timing)
    machine = EffectExecutor(identity, members, settings, paths, state, nodes=nodes)
    machine.apply_release(release)
    return machine, state
