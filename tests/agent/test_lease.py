"""Tests for how the keeper and Apache enforce the lease of the active node."""

import calendar
import time

import pytest

from agent.config.identity import Identity
from agent.config.settings import read_agent_settings
from agent.features.apache_check import LEASE_IGNORED_REASON
from agent.rules.role import PROBE_GONE_REASON
from agent.runtime import keeper
from agent.runtime.executor import create_executor
from agent.runtime.keeper import has_keeper_started
from agent.util import clocks
from agent.util.clocks import read_boot_clock
from tests.agent.support.patch_agent import agent_clock, patch_agent
from tests.support.http_server import SILENT, Page
from tests.support.messages import raises_naming


def test_fencing_is_armed_before_health_probe_page_is_created(world):
    result = world.run()
    ((call, pages),) = world.systemd.calls
    assert call == "systemd-run"
    assert result.code == 0
    assert world.is_active
    assert "probe.html" not in pages.split()
    limit = calendar.timegm(time.strptime(world.paths.lease_until.read_text(), "%Y%m%d%H%M%S"))
    lease_seconds = world.timing.lease_seconds - world.timing.fence_margin_seconds
    assert agent_clock().time() < limit <= agent_clock().time() + lease_seconds
    assert read_boot_clock() < world.read_lease_end() <= read_boot_clock() + lease_seconds
    before = world.read_lease_end()
    world.systemd.is_responding = False  # Renewing a lease does not need systemd.
    result = world.run()
    assert result.journal == ""
    assert world.is_active
    assert world.read_lease_end() > before
    assert world.systemd.keepers == [world.read_status()["term"]]


def test_stall_after_reading_clock_does_not_extend_lease(world, monkeypatch):
    settings = read_agent_settings(world.paths.loader_conf)
    executor, _ = create_executor(Identity("node1", ""), settings, None, world.paths)
    ahead_seconds = agent_clock().time() - clocks.read_raw_clock()

    def read_clock_and_stall():
        now = read_boot_clock()
        world.advance_clock(0.5)
        return now

    patch_agent(monkeypatch, read_raw_clock=read_clock_and_stall)
    observation = executor.observe()
    assert observation.wall_seconds - observation.now_seconds <= ahead_seconds + 0.001
    until_seconds = observation.now_seconds + 60  # Allow for a busy host.
    assert executor.renew_lease(until_seconds, 0)
    assert world.read_lease_end() <= until_seconds


@pytest.mark.slow
def test_node_gives_up_election_if_fencing_process_cannot_start(
    world,
):
    world.systemd.is_responding = False
    result = world.run()
    assert result.code == 0
    assert not world.is_active
    assert not world.paths.staged_probe.exists()
    reason = "systemd did not respond within 2 s"
    assert result.journal == world.format_role_line()
    assert world.read_status()["role"] == "passive"
    assert world.read_status()["unfit"] == reason
    assert world.read_status()["reachable"] == ["node1", "node2", "node3"]
    published = world.read_marker_for("node2")
    state = world.read_state()
    assert published.is_candidate is False
    assert published.relinquished_ms > 0
    assert state["grants"] == {}
    assert state["failures"] == 1


@pytest.mark.slow
def test_death_of_fencing_process_forces_new_election_term(world):
    world.run()
    first = world.read_status()["term"]
    world.systemd.kill_keeper()
    result = world.run()
    assert result.has_logged("Removing")
    assert world.read_state()["trouble"] == PROBE_GONE_REASON.message
    world.run()  # The peers have had one cycle to take over.
    second = world.read_status()["term"]
    assert world.systemd.keepers == [first, second]
    keeper.demote_node(world.paths)  # The keeper does this when the lease ends.
    world.run()
    assert world.read_state()["failures"] == 2
    assert world.read_status()["term"] > second


@pytest.mark.parametrize(("role", "status"), [("active", 200), ("passive", 404)])
def test_agent_warns_if_apache_serves_health_probe_after_lease_expiry(
    world, monkeypatch, role, status
):
    monkeypatch.setenv("JOURNAL_STREAM", "8:1")
    world.serve_own_pages(Page("", status))
    if role == "active":
        world.start_as_active()
    else:
        world.take_offline(*world.peers)
    result = world.run()
    assert world.read_status()["role"] == role
    assert world.read_status()["probe_expires"] is False
    assert result.has_logged(f"WARNING - {LEASE_IGNORED_REASON}")
    assert result.journal.startswith(f"<4>{role}: node1 ")
    assert result.journal.endswith(f". Warning: {LEASE_IGNORED_REASON}")


def test_agent_loop_is_not_delayed_by_unresponsive_local_apache(world):
    world.serve_own_pages(SILENT)
    result = world.run()
    assert world.is_active
    assert world.read_status()["probe_expires"] is None
    assert not result.has_logged(LEASE_IGNORED_REASON.message)
    assert result.seconds < 0.5 * world.period


@pytest.mark.parametrize("pid", ["0", "-1", "11\n\ufeff", "9" * 30])
def test_damaged_process_id_counts_as_dead_keeper(world, pid):
    world.start_as_active()
    world.paths.keeper.write_text(f"7 {pid}\n")
    with raises_naming(OSError):
        has_keeper_started(world.paths, 7)
    assert not world.is_active
