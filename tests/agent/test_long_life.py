"""One process does run after run, for months: nothing may grow in it."""

import re
import time
from itertools import pairwise
from pathlib import Path
from types import SimpleNamespace

import pytest

from tests.agent.support import loader
from tests.agent.support.world import PERIOD

WATCHED = {"WATCHDOG_USEC": "1"}  # an older unit has no watchdog: the agent ends after one run


def size_of(pid):
    """The threads and open files of a process, and its memory in KB."""
    process = Path(f"/proc/{pid}")
    status = (process / "status").read_text()
    known = dict(re.findall(r"(\w+):\s+(\d+)", status))
    return int(known["Threads"]), len([*(process / "fd").iterdir()]), int(known["VmRSS"])


def grown_after(world, runs):
    """What the process of an active node is like after the first tenth of these runs, and then."""
    world.was_active()
    sizes, began = [], loader.read_boot_clock()

    def look():
        passed = loader.read_boot_clock() - began
        if passed > (0.1, 1)[len(sizes)] * runs * PERIOD:
            sizes.append(size_of(world.pid))
        if len(sizes) == 2:
            world.paths.lock_wanted_flag.touch()

    world.votes("node2")
    world.meanwhile("node2", look)
    ran = world.run(**WATCHED)
    assert (ran.code, world.active) == (0, True)
    return sizes


def begun_anew(monkeypatch, seen=2, **state):
    """When which of three agents ends in two hours of runs, in minutes."""
    clock = SimpleNamespace(**vars(time))
    monkeypatch.setattr(loader, "time", clock)
    order, times, ended = ("node1", "node2", "node3"), loader.derive_timing(20, 2, 5), []
    began = dict.fromkeys(order, 0.0)
    own = loader.ElectionState("epoch", 0, **state)
    view = loader.CycleView(None, markers=dict.fromkeys(range(seen)))
    for now in range(0, 7200, 20):
        clock.time = clock.monotonic = lambda now=now: float(now)
        for name in order:
            members = loader.ClusterContext(name, order, (), times)
            if loader.should_recycle_process(
                loader.CycleResult(own, members, view, ""), began[name]
            ):
                began[name] = now
                ended.append((now // 60, name))
    return ended


def test_a_passive_agent_begins_anew_now_and_then_and_never_two_at_once(monkeypatch):
    ended = begun_anew(monkeypatch)
    assert [name for _, name in ended[:6]] == 2 * ["node2", "node3", "node1"]
    assert all(after - before >= 10 for (before, _), (after, _) in pairwise(ended))
    assert begun_anew(monkeypatch, role="serving") == []
    assert begun_anew(monkeypatch, seen=1) == [], "the others would be no majority"


@pytest.mark.parametrize("runs", [100, pytest.param(2000, marks=pytest.mark.long)])
def test_threads_open_files_and_memory_stay_as_they_were(world, runs):
    (threads, files, memory), later = grown_after(world, runs)
    assert later[0] <= threads + 3  # it may be asking somebody, or not
    assert later[1] <= files + 3
    assert later[2] <= memory + 1024
