"""Test that fencing still works after an update, before the node can become active again."""

import time

from agent.runtime.executor import EffectExecutor
from agent.runtime.keeper import ensure_keeper, is_keeper_stopping, write_lease_deadlines
from agent.service.loaded_units import LOADED_UNITS
from agent.update.agent_trial import fail_trial_on_file_conflict
from agent.update.os_patching import read_patch_progress
from agent.util.background import BackgroundWorker
from agent.util.clocks import read_raw_clock
from agent.util.systemd_queue import SYSTEMD_QUEUE

REHEARSAL_LEASE_SECONDS = 0.5
REHEARSAL_TIMEOUT_SECONDS = 3


def rehearse_lease_expiry(executor: EffectExecutor) -> None:
    """Test, after an agent or OS update, that this node would still be fenced if its agent hung.

    Fencing is the job of the keeper, a separate process that deletes the load balancer's probe file
    when the node's lease on the active role expires. The test takes a very short lease, which only
    stages that file under another name, so no client is sent here. It raises `OSError` unless the
    keeper deletes the staged file. Nothing is done unless an update is on trial (not yet
    confirmed).
    """
    paths = executor.paths
    if executor.context.software.on_trial:
        # The new agent also fails its trial if its files would overwrite somebody else's.
        fail_trial_on_file_conflict(paths, executor.node.outdated_files)
    elif not read_patch_progress(paths).is_on_trial:
        return
    # The previous rehearsal has passed, and its keeper is still waiting for a slow systemd.
    if is_keeper_stopping(paths, executor.term):
        return
    if executor.service.units:
        # The keeper will ask systemd to stop each unit, perhaps before the agent's first query.
        SYSTEMD_QUEUE.submit("loaded_units", lambda: LOADED_UNITS.keep(paths))
    paths.keeper.unlink(missing_ok=True)  # The previous rehearsal may have left this file.
    start_rehearsal_keeper(executor)
    lease_seconds = REHEARSAL_LEASE_SECONDS
    executor.renew_lease(read_raw_clock() + lease_seconds, time.time() + lease_seconds)
    deadline = time.monotonic() + REHEARSAL_TIMEOUT_SECONDS
    while paths.staged_probe.exists():
        if time.monotonic() > deadline:
            paths.keeper.unlink(missing_ok=True)  # The next run must not rely on this rehearsal.
            raise OSError("the fencing test failed: the fencing process ignored an expired lease")
        time.sleep(0.05)


def start_rehearsal_keeper(executor: EffectExecutor) -> None:
    """Start the keeper, and renew the short lease until the keeper runs. Raises `OSError`.

    systemd may need longer than that lease to start the keeper, which would then end at once. A
    longer lease would keep this node from voting, because the keeper sleeps until it expires.
    """

    def renew() -> None:
        until_seconds = read_raw_clock() + REHEARSAL_LEASE_SECONDS
        kill_seconds = executor.context.timing.kill_seconds
        write_lease_deadlines(executor.paths, executor.term, until_seconds, kill_seconds)

    def start_keeper(_: object) -> OSError | None:
        try:
            ensure_keeper(executor.paths, executor.term)
        except OSError as error:
            return error
        return None

    renew()
    worker: BackgroundWorker[OSError | None] = BackgroundWorker("rehearsal")
    worker.submit(start_keeper)
    worker.shutdown()
    while worker.is_pending:  # `ensure_keeper` limits this wait.
        if error := worker.result(REHEARSAL_LEASE_SECONDS / 10):
            raise error
        renew()
