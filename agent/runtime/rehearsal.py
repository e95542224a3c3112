"""Test that fencing still works after an update, before the node can become active again."""

import time

from agent.runtime.executor import EffectExecutor
from agent.update.os_patching import read_patch_progress
from agent.update.trial import fail_trial_on_file_conflict
from agent.util.clocks import read_raw_clock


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
    paths.keeper.unlink(missing_ok=True)  # The previous rehearsal may have left this file.
    lease_seconds = 0.5
    timeout_seconds = 3
    executor.renew_lease(read_raw_clock() + lease_seconds, time.time() + lease_seconds)
    deadline = time.monotonic() + timeout_seconds
    while paths.staged_probe.exists():
        if time.monotonic() > deadline:
            raise OSError("the fencing test failed: the fencing process ignored an expired lease")
        time.sleep(0.05)
