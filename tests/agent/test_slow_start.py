"""Tests for a node whose systemd is slow to start the service, or to answer queries."""

from functools import partial
from threading import Event

import pytest

from agent.config.identity import Identity
from agent.config.timing import compute_backoff_seconds
from agent.runtime.effective_settings import load_effective_settings
from agent.runtime.executor import create_executor
from agent.runtime.keeper import is_lease_revoked
from agent.runtime.systemd_waits import START_TIMEOUT_REASON
from agent.service.query import refresh_service_status
from agent.service.start import ServiceStarter, StartRequest, send_start
from agent.service.systemd import STOP_UNIT, sentinel_name
from agent.util import clocks, systemctl, systemd_queue
from agent.util.clocks import read_boot_clock
from agent.util.systemctl import SystemdTimeoutError
from tests.agent.support.node_warnings import read_warnings
from tests.agent.support.patch_agent import agent_clock, patch_agent
from tests.agent.support.world import kill_at_step
from tests.agent.test_service import read_demotion_codes

pytestmark = pytest.mark.slow

PERIOD = 20
CYCLE = 2
UNITS = [f"worker{number}.service" for number in range(25)]


def open_with_units(open_node, me):
    node = open_node(me=me, period=PERIOD, cycle_seconds=CYCLE)
    for unit in UNITS:
        node.join_unit(unit)
    node.advance_to_phase(0.02)
    return node


@pytest.fixture
def world(open_node):
    """Return node1, for which both peers vote."""
    return open_with_units(open_node, "node1")


@pytest.fixture
def standby(open_node):
    """Return node2, while node1 is active."""
    node = open_with_units(open_node, "node2")
    node.set_peer_active("node1")
    node.start_as_passive()
    return node


def open_executor(world):
    settings = load_effective_settings(world.paths, None)
    return create_executor(Identity("node1", ""), settings, None, world.paths)[0]


def delay_calls(world, text, seconds):
    world.systemd.delay_call = lambda call: seconds if text in call else 0


def list_starts(world):
    return [call for call, _ in world.systemd.calls if call.startswith("systemctl start")]


def test_start_that_takes_longer_than_the_lease_does_not_cost_it(world):
    delay_calls(world, "systemctl start", 3.5)
    world.run()
    world.run()
    assert world.is_active
    assert len(world.systemd.keepers) == 1
    started = " ".join(list_starts(world)).split()
    assert [started.count(sentinel_name(unit)) for unit in UNITS] == [1] * len(UNITS)
    assert world.read_state()["failures"] == 0


def test_node_whose_systemd_hangs_in_the_start_gives_up_and_blames_systemd(world):
    delay_calls(world, "active.target wanted@", 60)
    demoted_after = []
    began_at = read_boot_clock()

    def record_demotion():
        if is_lease_revoked(world.paths) and world.systemd.keepers:
            demoted_after.append(read_boot_clock() - began_at)

    world.before_each_response("node2", record_demotion)
    world.run()
    assert demoted_after[0] < 10
    assert "systemd" in world.read_state()["trouble"]
    assert "too_few_votes" not in read_demotion_codes(world)


def test_timeout_of_an_earlier_term_does_not_end_the_next_one(world):
    executor = open_executor(world)
    starter = ServiceStarter()
    starter.submit(world.paths, StartRequest(7, 0, (), (), (), has_timed_out=True))
    systemd_queue.SYSTEMD_QUEUE.advance(60)
    executor.service.starter = starter
    executor.term = 7
    assert executor.observe().systemd_fault == START_TIMEOUT_REASON
    executor.term = 8
    assert executor.observe().systemd_fault is None


class TimedSystemd:
    """Takes the same time for each unit in a command, and records the timeout of each command."""

    def __init__(self, world, monkeypatch):
        self.world = world
        self.seconds_per_unit = 0
        self.timeouts = []
        patch_agent(monkeypatch, run_systemd_command=self.execute)
        world.paths.start_allowed_flag.touch()

    def execute(self, *argv, timeout_seconds):
        self.timeouts.append(timeout_seconds)
        if self.seconds_per_unit * len(argv[3:]) > timeout_seconds:
            raise SystemdTimeoutError
        return ""

    def try_start(self):
        self.timeouts.clear()
        request = StartRequest(7, clocks.read_raw_clock() + 1000, (), tuple(UNITS), ())
        send_start(self.world.paths, request)
        return request.is_accepted


@pytest.mark.parametrize(("seconds_per_unit", "failures"), [(1, 1), (6, 2), (30, 4)])
def test_slow_systemd_gets_enough_time_in_a_later_attempt(
    world, monkeypatch, seconds_per_unit, failures
):
    systemd = TimedSystemd(world, monkeypatch)
    systemd.seconds_per_unit = seconds_per_unit
    assert [systemd.try_start() for _ in range(failures + 1)] == [False] * failures + [True]


@pytest.mark.parametrize("seconds_per_unit", [1, 6, float("inf")])
def test_hang_after_earlier_timeouts_is_noticed_within_4_s(world, monkeypatch, seconds_per_unit):
    systemd = TimedSystemd(world, monkeypatch)
    systemd.seconds_per_unit = seconds_per_unit
    if not any(systemd.try_start() for _ in range(3)):
        later = clocks.read_raw_clock() + compute_backoff_seconds(2)
        patch_agent(monkeypatch, read_raw_clock=lambda: later)
    systemd.seconds_per_unit = float("inf")
    assert not systemd.try_start()
    assert systemd.timeouts == [4]


@pytest.mark.parametrize("cause", ["the lease has ended", "the guard has closed"])
def test_no_further_unit_is_started_once_the_term_is_over(world, monkeypatch, cause):
    request = StartRequest(7, clocks.read_raw_clock() + 1000, (), tuple(UNITS), ())
    commands = []

    def end_term(*argv, **_):
        commands.append(argv)
        if cause == "the lease has ended":
            request.fence_at = clocks.read_raw_clock()
        else:
            world.paths.start_allowed_flag.unlink(missing_ok=True)

    patch_agent(monkeypatch, run_systemd_command=end_term)
    world.paths.start_allowed_flag.touch()
    send_start(world.paths, request)
    assert len(commands) == 1
    assert not request.is_accepted


def test_renewal_sends_no_second_start_before_the_outcome_of_the_first_is_known(world, monkeypatch):
    """A second start would run a oneshot unit again that has finished meanwhile."""
    patch_agent(monkeypatch, run_systemd_command=world.systemd.execute)
    service = open_executor(world).service
    for _ in range(2):
        service.start_service(7, clocks.read_raw_clock() + 1000)
        systemd_queue.SYSTEMD_QUEUE.advance(60)
    assert sum("active.target" in call for call in list_starts(world)) == 1


@pytest.mark.parametrize("file_name", ["held", ".kills", ".starts", ".started"])
def test_start_is_completed_after_the_agent_was_killed_in_the_middle(world, file_name):
    prefix = str(world.paths.runtime_dir / file_name)
    assert world.run(prepare=[partial(kill_at_step, 0, prefix)]).code != 0
    assert_next_run_serves(world)


def test_start_is_sent_after_the_agent_was_killed_with_the_guard_open(world):
    run = world.start_blocked_run(systemctl.run_systemd_command, "reset-failed")
    world.process.kill()
    run.wait()
    assert world.paths.start_allowed_flag.exists()
    assert_next_run_serves(world)


def assert_next_run_serves(world):
    world.run()
    assert world.is_active
    assert world.read_state()["failures"] == 0
    assert world.systemd.started == UNITS
    assert len(world.systemd.keepers) == 1


def test_unit_that_an_installation_has_just_dropped_is_neither_started_nor_missed(
    world, monkeypatch
):
    patch_agent(monkeypatch, run_systemd_command=world.systemd.execute)
    executor = open_executor(world)
    (world.paths.agent_unit.parent / "active.target.wants" / UNITS[0]).unlink()
    del world.systemd.units[UNITS[0]]
    executor.service.status = refresh_service_status(world.paths, tuple(UNITS))
    executor.service.start_service(7, clocks.read_raw_clock() + 1000)
    systemd_queue.SYSTEMD_QUEUE.advance(60)
    status = refresh_service_status(world.paths, tuple(UNITS))
    assert (status.state, status.unavailable_units) == ("running", ())
    assert not [call for call, _ in world.systemd.calls if UNITS[0] in call]


def test_lease_that_expires_while_the_agent_waits_for_systemd_blames_systemd(world):
    delay_calls(world, "set-environment", 60)
    world.before_each_response("node2", lambda: lose_peers_after_promotion(world))
    world.run()
    assert "systemd" in world.read_state()["trouble"]
    assert world.systemd.started == []


def lose_peers_after_promotion(world):
    """Real peers cannot renew their votes for a node that publishes no request meanwhile."""
    if world.systemd.keepers:
        world.take_offline(*world.peers)


def test_demotion_cancels_a_start_and_no_query_overtakes_it(world, monkeypatch):
    """A query could otherwise report a stopped service just before systemd starts it."""
    systemd_answers = Event()

    def execute(*argv, **options):
        if "reset-failed" in argv:
            systemd_answers.wait(60)
        if STOP_UNIT in argv and "start" in argv:
            return ""  # stop.sh has not closed the start guard yet.
        return world.systemd.execute(*argv, **options)

    patch_agent(monkeypatch, run_systemd_command=execute)
    executor = open_executor(world)
    executor.service.start_service(7, clocks.read_raw_clock() + 1000)
    executor.demote(None)
    executor.poll_peers(frozenset())
    queries = list(world.systemd.queries)
    systemd_answers.set()
    systemd_queue.SYSTEMD_QUEUE.advance(60)
    assert queries == []
    assert list_starts(world) == []


def test_units_are_unloaded_between_their_reset_and_their_start(world):
    """Otherwise `OnBootSec=` would not fire in a second term after a unit had failed."""
    calls = []
    world.systemd.delay_call = lambda call: calls.append(call) or 0
    world.run()
    verbs = [call.split()[1] for call in calls if call.startswith("systemctl")]
    verbs = [verb for verb in verbs if verb in ("reset-failed", "stop", "start")]
    assert list(dict.fromkeys(verbs)) == ["reset-failed", "stop", "start"]


def time_out_most_queries(world):
    """Let two of three queries time out, so that the state is never unknown for 30 s."""
    queries = world.systemd.queries
    world.systemd.delay_call = lambda call: 60 if " show " in call and len(queries) % 3 else 0


def test_standby_whose_queries_keep_timing_out_warns_until_they_stop(standby):
    time_out_most_queries(standby)
    standby.run()
    standby.run()
    warnings = read_warnings(standby)
    assert "service_unknown" not in warnings
    assert not warnings["systemd_slow"].get("blocks_takeover")

    standby.systemd.delay_call = lambda _: 0
    standby.advance_clock(120)
    standby.run()
    assert "systemd_slow" not in read_warnings(standby)


def test_single_timeout_causes_no_warning(standby):
    standby.systemd.stay_busy(7)
    standby.run()
    standby.run()
    assert "systemd_slow" not in read_warnings(standby)


def begin_installation(world):
    world.paths.setup_checksums.touch()


def begin_os_update(world):
    (world.paths.config_dir / "patched").write_text(f"{int(agent_clock().time())} installs\n")


@pytest.mark.parametrize("begin", [begin_installation, begin_os_update])
def test_timeouts_during_an_update_cause_no_warning(standby, begin):
    begin(standby)
    time_out_most_queries(standby)
    standby.run()
    standby.run()
    assert "systemd_slow" not in read_warnings(standby)
