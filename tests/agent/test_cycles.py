"""Tests for runs of several cycles: their timing, logging, connections and end.

Runs have a period of 20 s and start on a period boundary, as they do under systemd.
"""

import os
import re
import signal
from itertools import count, groupby
from pathlib import Path

import pytest

from agent.config.identity import Identity
from agent.config.timing import compute_remaining_run_seconds, derive_timing
from agent.protocol.rank import Tier
from agent.rules.role import PROBE_GONE_REASON
from agent.runtime.effective_settings import load_effective_settings
from agent.runtime.executor import create_executor
from agent.service.systemd import ACTIVE_TARGET, STOP_UNIT
from agent.util import clocks
from tests.agent.support.patch_agent import agent_clock
from tests.support.http_server import CLOSES, NOT_FOUND, SILENT, Page

pytestmark = pytest.mark.slow

PERIOD = 20
CYCLE = 2


@pytest.fixture
def world(open_node):
    """Return node1 of three as the active node, on a period boundary."""
    node = open_node(period=PERIOD, cycle_seconds=CYCLE)
    node.advance_to_phase(0.02)
    node.start_as_active()
    return node


@pytest.fixture
def passive(open_node):
    """Return node2 on a period boundary, while node1 is active."""
    node = open_node(me="node2", period=PERIOD, cycle_seconds=CYCLE)
    node.advance_to_phase(0.02)
    node.set_peer_active("node1")
    node.start_as_passive()
    return node


def record_cycles(world, seen=lambda: None, peer="node3"):
    """Return a list that gets the phase and the result of `seen` for each cycle of the next run.

    A peer may be polled several times in one cycle. Only the first request is recorded.
    """
    cycles = []

    def record():
        phase = agent_clock().time() % PERIOD
        if not cycles or phase // CYCLE > cycles[-1][0] // CYCLE:
            cycles.append((phase, seen()))

    world.before_each_response(peer, record)
    return cycles


def run_in_cycle(world, number, step):
    """Call `step` once, at the first request in cycle `number` of the next run."""
    cycles = record_cycles(world, lambda: step() if len(cycles) == number else None)


# ---- Timing


def test_agent_polls_peers_every_two_seconds(world):
    cycles = record_cycles(world)
    result = world.run()
    assert result.code == 0
    assert world.is_active
    assert [phase // CYCLE for phase, _ in cycles] == [*range(PERIOD // CYCLE)]
    assert all(phase % CYCLE < 0.5 for phase, _ in cycles), cycles
    assert result.seconds < PERIOD - (
        world.timing.look_seconds - world.timing.max_last_cycle_seconds
    )
    # One keeper covers all cycles.
    assert [call for call, _ in world.systemd.calls] == ["systemd-run"]


REMAINING_SECONDS = {
    "at the boundary": (CYCLE, 0.3, 19.1),
    "in the middle": (CYCLE, 7.7, 11.7),
    "time for one short cycle": (CYCLE, 19.3, 0.1),
    "too late for this period": (CYCLE, 19.5, 19.9),
    "one cycle per run": (PERIOD, 7.7, 17),
}


@pytest.mark.parametrize(
    ("cycle_seconds", "phase", "left"), REMAINING_SECONDS.values(), ids=REMAINING_SECONDS
)
def test_agent_loop_ends_before_next_one_is_due(cycle_seconds, phase, left):
    times = derive_timing(PERIOD, cycle_seconds, 0)
    assert compute_remaining_run_seconds(times, 1_800_000_000 + phase) == pytest.approx(left)


def test_agent_loop_ends_on_time_despite_late_start(world):
    world.advance_to_phase(15.2)
    world.start_as_active()
    cycles = record_cycles(world)
    result = world.run()
    assert 15.2 <= cycles[0][0] < 15.9
    assert [phase // CYCLE for phase, _ in cycles] == [7, 8, 9]
    assert result.seconds < PERIOD - 15.2
    assert world.is_active


# ---- Logging and status


def count_traces(log):
    return sum("All reachable nodes (including local node)" in line for line in log)


def test_uneventful_election_rounds_are_not_logged(passive):
    passive.run()
    metrics = passive.paths.metrics

    def seen():
        return len(passive.read_log()), passive.read_status()["at"], metrics.stat().st_mtime_ns

    cycles = record_cycles(passive, seen)
    passive.advance_to_phase(0.02)
    result = passive.run()
    lines, timestamps, written = zip(*(each for _, each in cycles), strict=True)
    assert len(set(lines[1:])) == 1
    assert len(set(written)) <= 2  # The first cycle records the new run.
    assert [*timestamps] == sorted(set(timestamps))
    assert count_traces(result.log) == 1
    assert result.journal == ""
    assert result.errors == ""


def test_loss_of_peer_is_logged_immediately(passive):
    cycles = record_cycles(passive, lambda: count_traces(passive.read_log()), peer="node1")
    honest = passive.cloud.site(passive.hosts["node3"]).pages["/node2.html"]

    def node3(asked):
        return CLOSES if agent_clock().time() % PERIOD > 7.9 else honest(asked)

    passive.serve_marker("node3", node3)
    result = passive.run()
    assert [seen for _, seen in cycles] == [0, 1, 1, 1, 1, 2, 2, 2, 2, 2]
    assert result.has_logged("HTTP Connectivity failed to 127.0.1.3")


def without_marker(honest, polls):
    """Return a handler that responds with 404 to the given polls."""
    asked = count()
    return lambda request: NOT_FOUND if next(asked) in polls else honest(request)


@pytest.mark.parametrize(("status", "ends"), [(NOT_FOUND, False), (Page(), True)])
def test_active_node_tolerates_briefly_wiped_web_roots_on_peers(world, status, ends):
    """A web site deployment may delete the pages on all nodes at once."""
    for peer in world.peers:
        honest = world.cloud.site(world.hosts[peer]).pages["/node1.html"]
        world.serve_marker(peer, without_marker(honest, polls=(3, 4)))
        world.serve_peer_page(peer, "/status.json", status)
    assert world.run().has_logged("Removing") == ends


def test_demotion_is_logged_immediately(world):
    change = re.compile("WARNING - .* active .* passive$")
    cycles = record_cycles(world, lambda: any(map(change.match, world.read_log())))
    for peer in world.peers:
        honest = world.cloud.site(world.hosts[peer]).pages["/node1.html"]
        world.serve_marker(peer, lambda asked, says=honest: [says(asked), CLOSES][len(cycles) > 3])
    result = world.run()
    assert cycles[0][1] is False
    assert cycles[-1][1] is True
    roles = [line.partition(":")[0] for line in result.journal.splitlines()]
    assert [role for role, _ in groupby(roles)] == ["active", "passive"]


# ---- A busy systemd, as during a daemon-reload


@pytest.fixture
def node(open_node):
    """Return node1 of three with a joined unit, on a period boundary."""
    node = open_node(period=PERIOD, cycle_seconds=CYCLE)
    node.join_unit("writer.service")
    node.advance_to_phase(0.02)
    return node


def test_slow_systemd_does_not_demote_active_node(node):
    node.systemd.stay_busy(PERIOD)
    node.run()
    assert not node.is_active
    assert node.systemd.keepers == []
    assert node.read_state()["failures"] == 0
    node.advance_to_phase(0.02)
    node.run()
    node.advance_to_phase(0.02)
    run_in_cycle(node, 3, lambda: node.systemd.stay_busy(8))
    result = node.run()
    assert not result.has_logged("Removing")
    assert result.journal == ""
    assert node.is_active
    assert node.read_state()["failures"] == 0
    assert len(node.systemd.keepers) == 1


def test_candidate_keeps_requesting_votes_while_systemd_is_slow(node):
    for peer in node.peers:  # The peers see the node, but don't vote yet.
        node.serve_marker(peer, lambda _, peer=peer: Page(node.sign_marker(node.make_marker(peer))))
    run_in_cycle(node, 3, lambda: node.systemd.stay_busy(1))
    node.run()
    assert node.read_state()["asks"] is True
    assert node.read_state()["released"] == 0


def test_candidate_queries_systemd_only_once_per_election_round(node):
    polls = []
    for peer in node.peers:
        node.serve_marker(peer, lambda _, peer=peer: Page(node.sign_marker(node.make_marker(peer))))
    node.before_each_response("node3", lambda: polls.append(1))
    node.run()
    assert len(node.systemd.queries) == PERIOD // CYCLE < len(polls) / 5


def test_busy_systemd_does_not_delay_lease_renewal(node):
    node.run()
    node.advance_to_phase(0.02)
    run_in_cycle(node, 2, lambda: node.systemd.stay_busy(4))
    cycles = record_cycles(node, lambda: node.read_status()["lease_seconds"], peer="node2")
    node.run()
    left_seconds = min(seconds for _, seconds in cycles)  # One value for each cycle.
    assert left_seconds > node.timing.lease_seconds - node.timing.request_timeout_seconds + 0.05


def test_service_start_aborted_by_fencing_is_not_a_service_failure(node):
    """Otherwise a busy machine would make a good version fail its trial."""

    def fence():
        node.paths.lease_until.write_text("0\n")
        node.systemd.start(STOP_UNIT)
        node.systemd.state_after_start = "active"

    node.systemd.state_after_start = "activating"
    run_in_cycle(node, 3, fence)
    node.run()
    assert node.read_state()["trouble"] == PROBE_GONE_REASON.message


def test_service_start_is_retried_after_systemd_has_refused_it(node):
    node.systemd.verbs_to_drop = ["set-environment"]
    node.systemd.verbs_to_refuse = ["start", "start"]
    node.run()
    assert node.is_active
    assert node.read_state()["failures"] == 0
    assert node.systemd.started == ["writer.service"]
    assert len(node.systemd.keepers) == 1


def test_timed_out_service_start_is_retried_in_next_agent_loop(node):
    node.systemd.verbs_to_drop = ["set-environment"] * 1000
    node.run()
    node.systemd.verbs_to_drop = []
    node.advance_to_phase(0.02)
    node.run()
    assert node.is_active
    assert node.read_state()["failures"] == 0
    assert len(node.systemd.keepers) == 1


def test_stopping_service_cancels_its_pending_start(node):
    settings = load_effective_settings(node.paths, None)
    executor, _ = create_executor(Identity("node1", ""), settings, None, node.paths)
    node.systemd.verbs_to_refuse = ["start"]
    executor.service.start_service(7, clocks.read_raw_clock() + 5)
    assert executor.service.collect_start()
    assert executor.service.pending_start_term == 7
    assert node.paths.start_allowed_flag.exists()
    node.systemd.start(STOP_UNIT)
    executor.service.start_service(7, clocks.read_raw_clock() + 5)
    assert executor.service.collect_start()
    assert not node.paths.start_allowed_flag.exists()
    assert node.systemd.units[ACTIVE_TARGET] == "inactive"


def test_service_counts_as_stopped_if_node_is_demoted_before_it_starts(node):
    settings = load_effective_settings(node.paths, None)
    executor, _ = create_executor(Identity("node1", ""), settings, None, node.paths)
    node.systemd.verbs_to_refuse = ["start"]
    executor.service.start_service(7, clocks.read_raw_clock() + 5)
    executor.poll_peers(frozenset())
    assert executor.service.status.state == "changing"
    executor.demote("no majority")
    for _ in range(2):  # The first response predates the stop.
        executor.poll_peers(frozenset())
    assert executor.service.status.state == "stopped"


def test_misconfigured_unit_is_logged_only_once(open_node):
    node = open_node(period=PERIOD, cycle_seconds=CYCLE)
    apache = "apache2.service"
    drop_in = node.paths.agent_unit.parent / f"{apache}.d/bootstrap.conf"
    drop_in.parent.mkdir()
    drop_in.touch()
    node.join_unit(apache, "active")
    node.systemd.properties[apache] = {
        "DropInPaths": str(drop_in),
        "WantedBy": ACTIVE_TARGET,
    }
    journals = []
    for _ in range(2):
        node.advance_to_phase(0.02)
        node.systemd.stay_busy(0.08)  # The peers respond sooner.
        journals.append(node.run().journal)
    assert apache in journals[0]
    assert journals[1] == ""


# ---- Resource use


def test_closed_connection_is_reopened_without_losing_peer(passive):
    site = passive.cloud.site("127.0.1.3")
    marker_page = site.pages["/node2.html"]
    used = set()

    def respond_once_per_connection(asked):
        """Answer the first request on each connection, and close it on the second."""
        if asked.connection in used:
            return CLOSES
        used.add(asked.connection)
        return marker_page(asked) if callable(marker_page) else marker_page

    passive.serve_marker("node3", respond_once_per_connection)
    result = passive.run()
    assert 0 <= len(used) - PERIOD / CYCLE <= 1  # The first cycle after a boot polls twice.
    assert count_traces(result.log) == 1  # node3 never counted as unreachable.


def test_repeated_polling_opens_no_new_connections_threads_or_processes(passive):
    def list_threads_and_children():
        tasks = Path(f"/proc/{passive.pid}/task")
        children = (tasks / tasks.parent.name / "children").read_text()
        return {path.name for path in tasks.iterdir()}, children

    cycles = record_cycles(passive, list_threads_and_children)
    assert passive.run().code == 0
    (_, (threads, _)), *later = cycles[1:]
    assert all(now <= threads and not children for _, (now, children) in later)
    for peer in passive.peers:
        asked = passive.cloud.site(passive.hosts[peer]).asked
        assert {one.path for one in asked} == {"/node2.html"}
        assert len(asked) >= PERIOD / CYCLE
        assert len({one.connection for one in asked}) == 1
        assert {one.headers.get("Cache-Control") for one in asked} == {"no-cache"}


# ---- Signals and handover


def test_agent_exits_promptly_on_sigterm(passive):
    run_in_cycle(passive, 1, lambda: os.kill(passive.pid, signal.SIGTERM))
    result = passive.run()
    assert result.code == (-signal.SIGTERM)
    assert result.seconds < 2 * CYCLE
    assert not passive.read_state()["finished"]
    passive.advance_to_phase(0.02)
    passive.run()
    assert passive.read_state()["failures"] == 0


def test_agent_gives_up_active_role_on_shutdown(world):
    cycles = record_cycles(
        world, lambda: (world.is_active, len(cycles) == 2 and world.paths.leaving_flag.touch())
    )
    result = world.run()
    assert result.code == 0
    assert not world.is_active
    assert result.seconds < 6 * CYCLE
    assert [(phase // CYCLE, seen[0]) for phase, seen in cycles][:4] == [
        (n, True) for n in range(4)
    ]


def test_node_stays_active_if_killed_agent_restarts_immediately(world):
    run_in_cycle(world, 1, lambda: os.kill(world.pid, signal.SIGKILL))
    assert world.run().code == -signal.SIGKILL
    cycles = record_cycles(world, lambda: world.is_active)
    assert world.run().code == 0
    assert all(active for _, active in cycles)
    assert world.is_active


def measure_memory_kb(world):
    """Return the run's peak memory beyond that of its parent process."""

    def read_proc_value(pid, what):
        return int(re.findall(rf"{what}:\s+(\d+)", Path(f"/proc/{pid}/status").read_text())[0])

    return read_proc_value(world.pid, "VmHWM") - read_proc_value(
        read_proc_value(world.pid, "PPid"), "VmRSS"
    )


def test_agent_stays_within_time_and_memory_limits_with_101_nodes(open_node):
    world = open_node(nodes=101, period=10, cycle_seconds=CYCLE)
    for peer in world.peers[70:]:
        world.serve_marker(peer, SILENT)
    world.advance_to_phase(0.02)
    world.start_as_active()
    cycles = record_cycles(world, lambda: measure_memory_kb(world))
    result = world.run()
    assert result.code == 0, world.paths.logfile.read_text()[-3000:]
    assert world.is_active, world.paths.logfile.read_text()[-3000:]
    assert [phase // CYCLE % 5 for phase, _ in cycles] == [0, 1, 2, 3, 4]
    assert all(size < 40_000 for _, size in cycles), cycles


# ---- The node's own Apache


def refuse_own_page(world, name, times):
    """After one run, make the local Apache refuse a page `times` times. Return its requests."""
    world.run()
    world.advance_to_phase(0.02)
    served = world.cloud.site(world.own_host).pages[name]
    asked = []

    def page(request):
        asked.append(request)
        return Page("", 403) if not request.query and len(asked) <= times else served(request)

    world.serve(world.own_host, name, page)
    return asked


@pytest.mark.parametrize("name", ["/probe.html", "/status.json", "/node2.html"])
def test_node_lowers_its_election_priority_if_local_apache_answers_403(world, name):
    refuse_own_page(world, name, CYCLE * 1000)
    cycles = record_cycles(world, lambda: world.read_marker_for("node3").rank.tier)
    result = world.run()
    assert any("403" in line and name in line for line in result.log)
    assert Tier.LAST_RESORT_ACTIVE in {tier for _, tier in cycles}


def test_single_error_from_local_apache_does_not_lower_election_priority(world):
    asked = refuse_own_page(world, "/status.json", 1)
    cycles = record_cycles(world, lambda: world.read_marker_for("node3").rank.tier)
    world.run()
    assert {tier for _, tier in cycles[1:]} == {Tier.NORMAL}
    assert len(asked) == 2  # The check stops after one success.


def test_agent_limits_polling_of_peer_that_answers_403(passive):
    passive.serve_marker("node3", Page("", 403))
    passive.run()
    assert len(passive.cloud.site(passive.hosts["node3"]).asked_for("/node2.html")) == 3
