"""Perform the side effects that the election rules request.

The rules in agent/rules do no I/O. They yield effects, such as polling the peers or renewing the
lease, and the executor performs them. Safety depends on the order of the steps in each method.
"""

import contextlib
import json
import logging
import time
from collections.abc import Callable, Iterable
from typing import NamedTuple

from agent.config.identity import Identity
from agent.config.release import Release
from agent.config.settings import AgentSettings
from agent.protocol.marker import format_marker
from agent.protocol.state import STARTING_OR_SERVING, ElectionState, RolePhase
from agent.protocol.state_store import load_highest_voted_term, load_state
from agent.rules.effects import (
    Advertise,
    CycleResult,
    CycleSteps,
    Demote,
    Effect,
    ExtendLease,
    OutgoingMarkers,
    PauseTriggers,
    PollPeers,
    RenewLease,
    ResumeTriggers,
    RetryUnits,
    SaveState,
    Sleep,
    StartService,
)
from agent.rules.observation import EffectResult, Observation
from agent.runtime.keeper import (
    demote_node,
    ensure_keeper,
    is_lease_revoked,
    is_lease_valid,
    read_planned_stop_seconds,
    record_planned_stop,
    write_lease_deadlines,
    write_probe_expiry,
)
from agent.runtime.local_context import (
    read_frozen_disk_term,
)
from agent.runtime.local_node import LocalNode, load_local_node
from agent.runtime.peer_client import PeerClient, format_node_url
from agent.runtime.start_watch import START_WATCH_TASK, begin_start_watch, complete_start_watch
from agent.runtime.systemd_waits import START_TIMEOUT_REASON, SYSTEMD_WAIT_REASON, SYSTEMD_WAITS
from agent.service.controller import ServiceController
from agent.service.service_status import ServiceState
from agent.service.start import was_start_accepted
from agent.update.agent_trial import RELEASE_CHECK_TASK
from agent.util.background import BackgroundWorker
from agent.util.clocks import read_raw_clock
from agent.util.containment import contain
from agent.util.files import remove_path, write_atomic
from agent.util.http_types import HttpResponse
from agent.util.json_codec import to_json
from agent.util.paths import Paths
from agent.util.reason import Reason
from agent.util.systemctl import notify_watchdog

PREFETCH_LEAD_SECONDS = 0.5  # The release site normally responds within this time.


class ProbeCreation(NamedTuple):
    """The moment at which this node began to serve the probe."""

    created_at: float  # By the wall clock.
    term: int


class ProbeRemoval(NamedTuple):
    """The moment at which this node gave up or lost the active role."""

    removed_at: float | None  # By the wall clock; None if the probe was gone already.
    reason: Reason


class EffectExecutor:
    """Reads and changes the local node on behalf of the election rules."""

    def __init__(self, node: LocalNode, state: ElectionState) -> None:
        self.node = node
        self.context = node.context
        self.paths = node.paths
        self.peer_client = PeerClient(self.context, state)
        # This is called shortly before a cycle, to request data that the cycle should use.
        self.prefetch: Callable[[], None] = lambda: None
        # These changes have yet to be recorded in the history.
        self.probe_changes: list[ProbeCreation | ProbeRemoval] = []
        self.aborted_starts: list[tuple[float, Reason]] = []  # Each has its time and cause.
        # These four attributes mirror the most recently saved election state.
        self.term = 0
        self.role = state.role
        self.voted_for = ""
        self.highest_voted_term = load_highest_voted_term(self.paths)
        self.service = ServiceController(
            self.paths,
            self.context.service.units,
            self.context.timing,
            BackgroundWorker("service_status"),
        )

    def shutdown(self) -> None:
        """End the threads that poll the peers and systemd."""
        self.peer_client.tasks.shutdown()
        self.service.query_worker.shutdown()

    def observe(self) -> Observation:
        """Read the clocks and the local node's state, as input for the election rules."""
        # The lease's wall-clock deadline is computed as `wall_seconds + (lease_end - now)`. Read
        # the wall clock first: a VM pause between the two readings then shortens the lease, which
        # is safe.
        wall_seconds = time.time()
        now = read_raw_clock()
        planned_stop_seconds = None
        if self.role == RolePhase.STOPPING:
            planned_stop_seconds = read_planned_stop_seconds(self.paths, self.term)
        return Observation(
            now,
            wall_seconds,
            probe_exists=self._counts_as_having_probe(),
            frozen_disk_term=read_frozen_disk_term(self.paths),
            service=self.service.status,
            systemd_fault=self._find_systemd_fault(now),
            planned_stop_seconds=planned_stop_seconds,
        )

    def _find_systemd_fault(self, now: float) -> Reason | None:
        """Return how systemd is to blame if this node loses its lease now, or None."""
        if self.service.starter.has_timed_out(self.term):
            return START_TIMEOUT_REASON
        if SYSTEMD_WAITS.has_waited_since(now - self.context.timing.lease_seconds):
            return SYSTEMD_WAIT_REASON
        return None

    def _counts_as_having_probe(self) -> bool:
        """Return whether this node has, or is entitled to, the load balancer's health probe file.

        An elected node is entitled to the file until it is demoted. The file itself may be missing:
        it is created only once the service runs, and is restored if another program deletes it.

        A node whose systemd hangs during the start forfeits the file. It then stops renewing its
        lease, so that another node need not wait for `start_seconds`.
        """
        if self.role in STARTING_OR_SERVING:
            return not self.has_term_ended() and not self.service.starter.has_timed_out(self.term)
        return self.paths.probe.exists()

    def has_term_ended(self) -> bool:
        """Return whether this node was demoted, so that Apache fails the load balancer's probe."""
        is_revoked = is_lease_revoked(self.paths)
        # A missing probe file alone is no demotion, because any program may have deleted it.
        has_expired = self._is_probe_file_lost() and not is_lease_valid(self.paths)
        return is_revoked or has_expired

    def _is_probe_file_lost(self) -> bool:
        """Return whether this node serves clients, but its health probe file has been deleted."""
        return self.role == RolePhase.SERVING and not self.paths.probe.exists()

    def drive_cycles(self, rules: CycleSteps) -> Iterable[CycleResult]:
        """Run the election loop until it ends, and yield the result of each election cycle.

        `rules` is a coroutine that does no I/O. It yields either a finished cycle's result, or a
        request for I/O such as "poll the peers".
        """
        self.service.keeps_units_loaded = True
        with contextlib.suppress(StopIteration):
            step = next(rules)
            while True:
                if isinstance(step, CycleResult):
                    yield step
                    step = rules.send(self.observe())
                else:
                    step = self._answer_request(rules, step)

    def _answer_request(self, rules: CycleSteps, request: Effect) -> Effect | CycleResult:
        """Perform the I/O that the election coroutine asked for, and return what it yields next.

        The coroutine is resumed with the outcome and with fresh clock readings. If the I/O fails,
        the error is raised inside the coroutine instead.
        """
        try:
            outcome = self.execute(request)
        except OSError as error:
            return rules.throw(error)
        return rules.send(self.observe()._replace(effect_result=outcome))

    def execute(self, effect: Effect) -> EffectResult:
        """Perform one action (effect) that the election rules ask for, and return its result.

        Only a poll, a demotion and a lease renewal have a result of their own. Raises `OSError`.
        """
        match effect:
            case PollPeers(wait_for, is_first):
                return EffectResult(responses=self.poll_peers(wait_for, is_first))
            case Demote(reason, planned_stop_seconds):
                return EffectResult(succeeded=self.demote(reason, planned_stop_seconds))
            case RenewLease(fence_at, probe_expires_at, create_probe):
                renew = self.promote if create_probe else self.renew_lease
                return EffectResult(succeeded=renew(fence_at, probe_expires_at))
            case SaveState(state):
                self.save_state(state)
            case Advertise(markers):
                self.advertise(markers)
            case StartService() | RetryUnits() | PauseTriggers() | ResumeTriggers():
                with SYSTEMD_WAITS.measure():
                    self.control_service(effect)
            case ExtendLease(until_seconds):
                self.extend_lease(until_seconds)
            case Sleep(seconds):
                self.sleep(seconds)
            case _:
                raise TypeError(f"unknown effect: {effect!r}")
        return EffectResult()

    def control_service(
        self, effect: StartService | RetryUnits | PauseTriggers | ResumeTriggers
    ) -> None:
        """Perform an effect that starts or stops units of the service. Raises `OSError`."""
        match effect:
            case StartService(term, fence_at):
                with contain(START_WATCH_TASK):
                    begin_start_watch(self.paths, term)
                self.service.start_service(term, fence_at, is_alone=self._are_peers_drained())
            case RetryUnits(units):
                self.service.retry_units(units)
            case PauseTriggers(units):
                self.service.pause_triggers(units)
            case ResumeTriggers(units):
                self.service.resume_triggers(units)

    def demote(self, reason: Reason | None, planned_stop_seconds: float | None = None) -> bool:
        """Make this node passive, and return whether the load balancer's probe file is gone.

        `reason` is recorded in the history. It is None if the node was not active and only cleans
        up. In a planned move, the service has `planned_stop_seconds` to stop.
        """
        self.service.invalidate_status()
        if planned_stop_seconds:
            record_planned_stop(self.paths, self.term, planned_stop_seconds)
        if reason:
            removed_at = time.time() if self.paths.probe.exists() else None
            self.probe_changes.append(ProbeRemoval(removed_at, reason))
            if self.role == RolePhase.STARTING:
                self.aborted_starts.append((time.time(), reason))
        return demote_node(self.paths)

    def sleep(self, seconds: float) -> None:
        """Sleep for the given time, and call `prefetch` shortly before waking up.

        `prefetch` starts a check for a new release, so that its answer is there for the next
        election cycle. systemd's watchdog is told first that the agent is alive.
        """
        notify_watchdog()
        wake_at = time.monotonic() + seconds
        if seconds > PREFETCH_LEAD_SECONDS:
            time.sleep(seconds - PREFETCH_LEAD_SECONDS)
            with contain(RELEASE_CHECK_TASK):
                self.prefetch()
        time.sleep(max(0.0, wake_at - time.monotonic()))

    def poll_peers(
        self, wait_for: frozenset[str], is_first_poll: bool = True
    ) -> dict[str, HttpResponse]:
        """Poll all peers and systemd in parallel, and return the peers' responses by node name.

        Only the peers in `wait_for` are waited for. A late response is returned by a later poll. An
        election cycle may poll several times, and `is_first_poll` is true for the first of them.
        """
        self.service.submit_status_query(is_first_poll=is_first_poll)
        port = self.node.settings.cluster_port
        base_urls = {
            name: format_node_url(address, port) for name, address in self.node.addresses.items()
        }
        responses = self.peer_client.poll(base_urls, wait_for)
        self.service.collect_status(has_role=self.role != RolePhase.PASSIVE)
        self._requeue_missed_start()
        return responses

    def _are_peers_drained(self) -> bool:
        """Return whether all other nodes are drained, as they are before a restore by hand."""
        drained = self.node.release.drained if self.node.release else []
        return set(self.context.peers).issubset(drained)

    def _requeue_missed_start(self) -> None:
        """Schedule another start of the service if this node was elected, but nothing has started.

        This happens if systemd was too busy to accept the request, or if the agent was killed
        before it had sent it. The next lease renewal retries.
        """
        if self.role != RolePhase.STARTING or self.service.status.state != ServiceState.STOPPED:
            return
        if not was_start_accepted(self.paths, self.term):
            self.service.invalidate_status(pending_start_term=self.term)

    def save_state(self, state: ElectionState) -> None:
        """Write the election state to its file. Votes must be saved before they are advertised."""
        self._log_new_vote(state)
        self._persist_highest_voted_term(state)
        write_atomic(self.paths.state, json.dumps(to_json(state)))
        self.term = state.term
        self.role = state.role
        self._forget_boot_time()

    def _log_new_vote(self, state: ElectionState) -> None:
        """Log this node's vote if it goes to another candidate than before."""
        if state.vote and state.vote.candidate != self.voted_for:
            self.voted_for = state.vote.candidate
            logging.info(
                "Voting for %s (each vote is binding for %g s)",
                self.voted_for,
                state.vote.promise_seconds,
            )

    def _persist_highest_voted_term(self, state: ElectionState) -> None:
        """Flush the newest election term that this node voted in to disk, to survive a reboot."""
        if state.highest_voted_term == self.highest_voted_term:
            return
        content = json.dumps(to_json(state.highest_voted_term))
        write_atomic(self.paths.highest_voted_term, content, sync=True)
        self.highest_voted_term = state.highest_voted_term

    def _forget_boot_time(self) -> None:
        """Delete the recorded boot time, because this node may have voted since it booted.

        A node without a state file must not vote until any vote that it has forgotten has expired.
        It counts that wait from the recorded boot time, or from the present if there is no record.
        """
        self.paths.boot_timestamp.unlink(missing_ok=True)

    def advertise(self, markers: OutgoingMarkers) -> None:
        """Write a heartbeat page for each peer in `markers`. Delete the page of any peer not in it.

        An `OSError` is raised only after all peers have been handled.
        """
        first_error: OSError | None = None
        for name in self.context.peers:
            path = self.paths.document_root / f"{name}.html"
            try:
                if name in markers:
                    write_atomic(path, format_marker(self.context, *markers[name]))
                else:
                    remove_path(path)
            except OSError as error:
                first_error = first_error or error
        if first_error:
            raise first_error

    def can_renew_lease(self, fence_at: float) -> bool:
        """Return whether the lease's new deadline is ahead, and this node has not been demoted."""
        if read_raw_clock() >= fence_at:
            return False
        # A passive node is taking its first lease, so an earlier demotion does not matter.
        return self.role == RolePhase.PASSIVE or not self.has_term_ended()

    def promote(self, fence_at: float, probe_expires_at: float) -> bool:
        """Make the load balancer send clients to this node. Return False if its lease has run out.

        The node's lease on the active role is renewed first. It ends at `fence_at` (monotonic
        clock), and Apache fails the health probe from `probe_expires_at` (wall clock).
        """
        if not self.can_renew_lease(fence_at):
            self._cancel_pending_start()
            return False
        self.write_lease_files(fence_at, probe_expires_at)
        with contain(START_WATCH_TASK):
            complete_start_watch(self.paths, self.term)
        if not self.create_probe(fence_at):
            return False
        self._clean_up_after_service_start()
        self.probe_changes.append(ProbeCreation(time.time(), self.term))
        return True

    def _clean_up_after_service_start(self) -> None:
        """Remove the precautions that are needed only while the service starts."""
        # Units that an operator had stopped were blocked, so that they did not start with the rest.
        self.service.release_inhibited_units()
        # This file told the units that were killed at the last stop to clean up before starting.
        remove_path(self.paths.killed_units)

    def renew_lease(self, fence_at: float, probe_expires_at: float) -> bool:
        """Extend this node's lease on the active role, and return whether the node still has it.

        The lease ends at `fence_at` (monotonic clock), and Apache fails the load balancer's health
        probe from `probe_expires_at` (wall clock).

        If systemd has not accepted the request to start the service, that start is pending, and a
        renewal retries it.
        """
        if not self.can_renew_lease(fence_at):
            self._cancel_pending_start()
            return False
        must_restore_probe = self._is_probe_file_lost()  # Deploying a web site may delete it.
        self.write_lease_files(fence_at, probe_expires_at)
        if must_restore_probe:
            return self.create_probe(fence_at)  # The next renewal retries any pending start.
        if self.role == RolePhase.STARTING:
            with SYSTEMD_WAITS.measure():
                self._continue_start(fence_at)
        return not self._was_demoted_meanwhile()

    def _continue_start(self, fence_at: float) -> None:
        """Pass a renewed lease on to the start of the service, and retry a failed start."""
        self.service.starter.set_deadline(fence_at)
        if term := self.service.pending_start_term:
            self.service.start_service(term, fence_at, is_alone=self._are_peers_drained())
        # The other nodes may have been drained only after the promotion.
        elif not self.service.is_status_outdated and self._are_peers_drained():
            self.service.start_early_sentinels()

    def _cancel_pending_start(self) -> None:
        """Give up retrying a start of the service that systemd has not accepted."""
        self.service.pending_start_term = 0

    def _was_demoted_meanwhile(self) -> bool:
        """Return whether another process has demoted this node since its lease was written.

        A node with a lease has the health probe file, either published or staged under a temporary
        name. A demotion deletes both.
        """
        return not (self.paths.probe.exists() or self.paths.staged_probe.exists())

    def write_lease_files(self, fence_at: float, probe_expires_at: float) -> None:
        """Pass the lease's deadline to the two processes that enforce it even if the agent hangs.

        A watchdog process (the keeper) demotes this node at `fence_at`. Apache fails the load
        balancer's health probe from `probe_expires_at`. The watchdog must be running before Apache
        is allowed to pass the probe.
        """
        write_lease_deadlines(self.paths, self.term, fence_at, self.context.timing.kill_seconds)
        with SYSTEMD_WAITS.measure():
            ensure_keeper(self.paths, self.term)
        self._stage_probe()
        write_probe_expiry(self.paths, probe_expires_at)

    def _stage_probe(self) -> None:
        """Write the load balancer's health probe page under a temporary name, unless it exists.

        `create_probe` publishes the page by renaming it. A demotion deletes the temporary file, so
        an agent that resumes after its lease has ended cannot publish the page.
        """
        if not self.paths.probe.exists():
            content = f"<!doctype html><title>{self.context.node_name} is active</title>\n"
            write_atomic(self.paths.staged_probe, content)

    def create_probe(self, until_seconds: float) -> bool:
        """Publish the staged probe page for the load balancer. Return False if the lease is over.

        The page was written under another name, and is renamed here. The clock is checked at the
        last moment, because the lease may have ended while the VM was paused.
        """
        logging.info("Creating %s", self.paths.probe)
        if read_raw_clock() >= until_seconds:
            return False
        self.paths.staged_probe.replace(self.paths.probe)
        return True

    def extend_lease(self, until_seconds: float) -> None:
        """Extend the lease, if it still exists, to give a stopping service more time.

        `until_seconds` is when the keeper, the process that enforces the lease, may end the service
        by force. The lease file is gone once the service has stopped.
        """
        if self.paths.lease.exists() and read_raw_clock() < until_seconds:
            write_lease_deadlines(
                self.paths, self.term, until_seconds, self.context.timing.kill_seconds
            )


def create_executor(
    identity: Identity, settings: AgentSettings, release: Release | None, paths: Paths
) -> tuple[EffectExecutor, ElectionState]:
    """Load the node's configuration, and return an `EffectExecutor` and the saved election state.

    The executor performs the I/O that the election rules ask for. Raises `ConfigError` if the
    configuration is invalid or does not list this node.
    """
    node = load_local_node(identity, settings, release, paths)
    state = load_state(paths, settings.timing)
    return EffectExecutor(node, state), state
