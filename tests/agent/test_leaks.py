"""Tests for an agent process that runs for months: it must not leak resources."""

import re
import time
from itertools import pairwise
from pathlib import Path
from statistics import median
from types import SimpleNamespace

import pytest

from agent.config.timing import derive_timing
from agent.loader import should_recycle_process
from agent.protocol.context import ClusterContext
from agent.protocol.state import ElectionState
from agent.rules.effects import CycleResult
from agent.rules.observation import CycleView
from agent.util.clocks import read_boot_clock
from tests.agent.support.patch_agent import patch_agent
from tests.agent.support.world import PERIOD

WATCHED = {"WATCHDOG_USEC": "1"}  # Without a watchdog, the agent exits after one run.
WARM_UP_RUNS = 1000
RUNS_PER_DAY = 24 * 3600 // 20


def measure_process(pid):
    """Return a process's thread count, open file count and resident memory in KB."""
    process = Path(f"/proc/{pid}")
    status = (process / "status").read_text()
    fields = dict(re.findall(r"(\w+):\s+(\d+)", status))
    return int(fields["Threads"]), len([*(process / "fd").iterdir()]), int(fields["VmRSS"])


def measure_growth(world, runs):
    """Measure an active node's process after each tenth of the runs."""
    world.start_as_active()
    sizes = []
    began = read_boot_clock()

    def sample():
        passed = read_boot_clock() - began
        if len(sizes) < 10 and passed > (len(sizes) + 1) / 10 * runs * PERIOD:
            sizes.append(measure_process(world.pid))
        if len(sizes) == 10:
            world.paths.lock_wanted_flag.touch()

    world.set_peer_voting("node2")
    world.before_each_response("node2", sample)
    result = world.run(**WATCHED)
    assert result.code == 0
    assert world.is_active
    return sizes


def simulate_recycling(monkeypatch, seen=2, just_booted=0, **state):
    """Return the minute and node of each process restart in two simulated hours."""
    clock = SimpleNamespace(**vars(time))
    patch_agent(monkeypatch, time=clock)
    order = ("node1", "node2", "node3")
    times = derive_timing(20, 2, 5)
    ended = []
    began = dict.fromkeys(order, 0.0)
    own = ElectionState("epoch", 0, **state)
    markers = {peer: SimpleNamespace(in_vote_holdoff=peer < just_booted) for peer in range(seen)}
    view = CycleView(None, markers=markers)
    for now in range(0, 7200, 20):
        clock.time = clock.monotonic = lambda now=now: float(now)
        for name in order:
            context = ClusterContext(name, order, (), times)
            if should_recycle_process(CycleResult(own, context, view, ""), began[name]):
                began[name] = now
                ended.append((now // 60, name))
    return ended


def test_passive_agents_restart_periodically_one_at_a_time(monkeypatch):
    ended = simulate_recycling(monkeypatch)
    assert [name for _, name in ended[:6]] == 2 * ["node2", "node3", "node1"]
    assert all(after - before >= 10 for (before, _), (after, _) in pairwise(ended))
    assert simulate_recycling(monkeypatch, role="serving") == []
    assert simulate_recycling(monkeypatch, seen=1) == [], "the others would be no majority"
    assert simulate_recycling(monkeypatch, just_booted=1) == [], "that peer cannot vote yet"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("runs", "allowed_kb"), [(100, 1024), pytest.param(2000, 3072, marks=pytest.mark.long)]
)
def test_long_running_agent_leaks_no_threads_files_or_memory(world, runs, allowed_kb):
    """A long run includes one step of about 2 MB, in which the number of objects does not grow.

    The median ignores that step. Resident memory also grows ever more slowly at first, so only the
    second half of a long run shows a steady leak.
    """
    threads, files, memory_kb = zip(*measure_growth(world, runs), strict=True)
    assert len(memory_kb) == 10, "the agent has exited early"
    assert threads[-1] <= threads[0] + 3  # Requests may be in flight.
    assert files[-1] <= files[0] + 3
    growth_kb = [after - before for before, after in pairwise(memory_kb)]
    print(f"Growth in each tenth of the runs: {growth_kb} KB")
    assert sum(growth_kb) <= allowed_kb
    if runs >= 2 * WARM_UP_RUNS:
        kb_per_run = median(growth_kb[-5:]) / (runs / 10)
        assert kb_per_run * RUNS_PER_DAY <= 2048
