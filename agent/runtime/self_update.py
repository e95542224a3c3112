"""How a run takes releases, and replaces its own agent and files."""

import contextlib
import shutil
import time
from functools import partial

from agent.config.keys import read_keys, write_keys
from agent.config.release import load_current_release
from agent.protocol.context import UpdateKind
from agent.protocol.marker import compute_key_id
from agent.rules.effects import CycleResult
from agent.rules.update_order import find_update_due_reason
from agent.runtime.executor import EffectExecutor
from agent.runtime.os_patching import advance_patching, read_patch_progress
from agent.runtime.status_page import find_unfit_reason
from agent.update.install import start_installer
from agent.update.release_client import ReleaseSyncResult, fetch_new_release, sync_release
from agent.update.trial import (
    extend_trial,
    fail_trial_on_file_conflict,
    find_build_rejection,
    read_trial_id,
    record_good_trial_run,
    replace_agent,
)
from agent.util.background import BackgroundTasks, BackgroundWorker
from agent.util.clocks import read_raw_clock
from agent.util.commands import COMMAND_TIMEOUT_SECONDS
from agent.util.files import hash_file, read_optional_text
from agent.util.paths import Paths


class SelfUpdater:
    """The releases that come during a run, and the trial of the last one.

    The web site is asked as a run begins, and then before each look as long as it answers, and can
    say that nothing has changed.
    """

    def __init__(self, paths: Paths, url: str, background: BackgroundTasks, until: float) -> None:
        self.paths, self.background = paths, background
        self.run_deadline = until  # the end of this run, of `time.monotonic()`
        self.can_poll = False  # the last answer came, and there is no other question
        self.trial_id, self.last_good_trial_id = (
            read_trial_id(paths),
            read_optional_text(paths.trial_good_run),
        )
        paths.trial_good_run.unlink(missing_ok=True)
        self.initial_release = load_current_release(paths)
        self.first_request: BackgroundWorker[ReleaseSyncResult] = background.create_worker()
        self.later_requests: BackgroundWorker[ReleaseSyncResult] = background.create_worker()
        self.fetch_new_release = partial(
            fetch_new_release, url=url, paths=paths, run_deadline=until
        )
        if url:
            self.first_request.submit(
                partial(sync_release, url=url, paths=paths, run_deadline=until)
            )

    def may_have_new_release(self) -> bool:
        """Whether there may be another release on this node since the last call."""
        results = [self.first_request.result(0), self.later_requests.result(0)]
        if ReleaseSyncResult.NOT_MODIFIED in results or ReleaseSyncResult.DECIDED in results:
            self.can_poll = True
        return any(result not in (None, ReleaseSyncResult.NOT_MODIFIED) for result in results)

    def poll_release(self, look_seconds: float) -> None:
        """Ask for a newer release, unless the next run does so just as soon."""
        if self.can_poll and time.monotonic() + look_seconds < self.run_deadline:
            self.can_poll = False
            self.later_requests.submit(self.fetch_new_release)

    def wait_for_release(self) -> None:
        """Give the check of a new agent time to end."""
        self.first_request.result(
            min(COMMAND_TIMEOUT_SECONDS, self.run_deadline - time.monotonic())
        )

    def recover_with_new_release(self) -> None:
        """After a run that failed, try a release that has come in it: it may be the remedy."""
        self.wait_for_release()
        newest, build = load_current_release(self.paths), hash_file(self.paths.agent_file)[:12]
        # Of one that was held before, the others say whose turn it is, or where it has failed.
        is_new = newest and newest != self.initial_release and newest.build != build
        if (
            newest
            and is_new
            and not (self.trial_id or find_build_rejection(self.paths, newest.build))
        ):
            with contextlib.suppress(OSError):
                replace_agent(newest, self.paths)

    def finish_run(self, *, saw_majority: bool, features_proven: bool) -> None:
        """End a trial after good runs. Without an answer and a majority it goes on.

        Else it may be the agent that can't ask: it would not take the remedy either.
        """
        self.wait_for_release()
        with contextlib.suppress(OSError):
            if self.trial_id and not (saw_majority and not self.first_request.is_pending):
                extend_trial(self.trial_id, self.paths)
            elif self.trial_id and features_proven:
                record_good_trial_run(self.trial_id, self.last_good_trial_id, self.paths)


def rehearse_lease_expiry(machine: EffectExecutor) -> None:
    """While something new is on trial, see that a keeper would end a lease. Raises `OSError`."""
    if machine.context.local.on_trial:
        fail_trial_on_file_conflict(machine.paths, machine.outdated_files)
    elif not read_patch_progress(machine.paths).is_on_trial:
        return
    machine.paths.keeper.unlink(missing_ok=True)  # of the last time
    machine.renew_lease(read_raw_clock() + 0.5, time.time() + 0.5)
    deadline = time.monotonic() + 3
    while machine.paths.staged_probe.exists():
        if time.monotonic() > deadline:
            raise OSError("the keeper ends no lease")
        time.sleep(0.05)


def prepare_next_run(machine: EffectExecutor, outcome: CycleResult) -> None:
    """At the end of a run: which agent comes next, and what it signs with. Raises `OSError`."""
    members, markers, paths = machine.context, outcome.view.markers, machine.paths
    held, keys = machine.release, members.keys
    shown = {marker.key_id for marker in markers.values()}
    if keys[1:] and len(markers) == len(members.peers) and shown == {compute_key_id(keys[-1])}:
        now = read_keys(paths)  # a release may have brought another one since this run began
        write_keys(now[now.index(keys[-1]) :], paths)  # all nodes have it by now
    pending = outcome.context.local.pending_update
    if held and not (pending and pending.kind == UpdateKind.AGENT):
        advance_patching(paths, held, outcome, find_unfit_reason(outcome))
    elif (
        held
        and not outcome.state.has_role
        and find_update_due_reason(outcome.context, markers, is_active=False)
    ):
        if (
            held.build == members.local.build
            or not (paths.agent_unit.parent / "undo.timer").exists()
        ):
            start_installer(paths)
        else:
            replace_agent(held, paths)
    for folder in paths.releases_dir.glob("*"):
        if folder.name.isdecimal() and int(folder.name) < members.generation:
            shutil.rmtree(folder)
