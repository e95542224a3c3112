"""Tests for a passive node whose systemd takes seconds to accept a command.

In addition, support/main_thread.py fails any test whose agent waits for a program between votes.
"""

import socket
from contextlib import suppress
from itertools import pairwise
from pathlib import Path
from threading import Event

import pytest

from agent.disk.disk import DISK_TAKEN_FLAG_PATH
from agent.protocol.rank import Rank, Tier
from agent.service.systemd import DISK_UNIT
from agent.update.agent_trial import save_rollback_snapshot
from agent.update.install_agent import INSTALLER_UNIT
from agent.util.clocks import read_boot_clock
from agent.util.files import hash_file
from agent.util.systemctl import notify_watchdog
from agent.util.systemd_queue import SystemdQueue
from tests.agent.support.patch_agent import agent_clock, patch_agent
from tests.agent.test_application_update import NEW, OLD, STEP, adopt_application
from tests.agent.test_patch import set_boot_id

PERIOD = 12
CYCLE = 2
SLOW_SECONDS = 6


@pytest.fixture
def world(open_node):
    """Return passive node3 with a service, while node1 is active."""
    node = open_node(me="node3", period=PERIOD, cycle_seconds=CYCLE)
    build = hash_file(node.paths.agent_file)[:12]
    node.peer_builds = dict.fromkeys(node.peers, (build, True))
    node.polls_slowly = True
    node.join_unit("shop.service")
    node.set_peer_active("node1")
    node.start_as_passive()
    return node


def order_application(world):
    (world.paths.config_dir / "setup.done").touch()
    world.paths.setup_checksums.write_text(f"{OLD}\n")
    world.set_peer_active(
        "node1", proven_version="1 0a0a0a0a", installed_version="", rollout_step=STEP
    )
    adopt_application(world, NEW)


def order_patch_step(world, step):
    now = int(agent_clock().time())
    world.adopt_release(world.make_release(patch=now))
    world.install_all_files()
    set_boot_id(world, "one")
    (world.paths.config_dir / "patched").write_text(f"{now} {step}\n")


def order_agent_files(world):
    world.adopt_release(world.make_release())
    world.install_all_files()
    (world.paths.config_dir / "stop.sh").write_text("# of an older release\n")


def add_disk(world):
    world.install_all_files()
    world.join_unit(DISK_UNIT)


def add_disk_to_peer(world):
    world.install_all_files()
    world.set_peer_active("node1", enabled_units=(DISK_UNIT,))


def lose_disk(world):
    world.install_all_files()
    world.join_unit(DISK_UNIT, "failed")
    (world.root / DISK_TAKEN_FLAG_PATH.relative_to("/")).touch()


def begin_trial_without_peers(world):
    save_rollback_snapshot(world.paths, [world.paths.agent_file], "undo.timer", "build\n")
    world.paths.rollback_ready_flag.touch()
    world.take_offline(*world.peers)


HARMFUL_COMMANDS = {
    "reset before setup": (order_application, "reset-failed"),
    "stop of setup": (order_application, "stop setup.service"),
    "start of setup": (order_application, "--no-block setup.service"),
    "OS updates": (lambda world: order_patch_step(world, "installs"), "patch.service"),
    "reboot": (lambda world: order_patch_step(world, "restarts one"), "reboot"),
    "agent's files": (order_agent_files, INSTALLER_UNIT),
    "new disk": (add_disk_to_peer, "disk-task@link-unit"),
    "lost disk": (lose_disk, "reset-failed"),
}
"""How to make the node send a command that must not follow a promotion, and a part of its text."""

HARMLESS_COMMANDS = {
    "list of OS updates": (lambda world: order_patch_step(world, "lists"), "patch.service"),
    "check of disk": (add_disk, "disk-task@refresh"),
}
ALL_COMMANDS = {
    **HARMFUL_COMMANDS,
    **HARMLESS_COMMANDS,
    "extension of trial": (begin_trial_without_peers, "restart undo.timer"),
}


def wait_for_slow_commands():
    """Let the agent in this process wait for the answer, so that a command spans several cycles."""
    patch_agent(None, SYSTEMD_COMMAND_TIMEOUT_SECONDS=SLOW_SECONDS + 1)


def run_with_slow_command(world, text, on_command=lambda: None):
    """Run until the first command with `text` has been answered, and return the times of all polls.

    The times count from the command. Each comes with whether the node then had the active role.
    """
    sent_at = []
    polls = []

    def delay_call(call):
        if text not in call or sent_at:
            return 0
        sent_at.append(read_boot_clock())
        on_command()
        world.before_each_response("node2", record_poll)
        return SLOW_SECONDS

    def record_poll():
        seconds = read_boot_clock() - sent_at[0]
        polls.append((seconds, bool(world.read_state()["role"])))
        if seconds > SLOW_SECONDS:
            world.paths.lock_wanted_flag.touch()  # The agent exits at the end of this period.

    world.systemd.delay_call = delay_call
    world.advance_to_phase(0.02)
    assert world.run(prepare=[wait_for_slow_commands], WATCHDOG_USEC="1").code == 0
    assert polls[-1][0] > SLOW_SECONDS, "the agent has exited instead of voting"
    return [(seconds, has_role) for seconds, has_role in polls if seconds < SLOW_SECONDS]


@pytest.mark.slow
@pytest.mark.parametrize(("arrange", "text"), ALL_COMMANDS.values(), ids=ALL_COMMANDS)
def test_passive_node_misses_no_cycle_while_systemd_is_slow(world, arrange, text):
    arrange(world)
    times = [0, *(seconds for seconds, _ in run_with_slow_command(world, text)), SLOW_SECONDS]
    assert max(after - before for before, after in pairwise(times)) < 1.5 * CYCLE


@pytest.mark.slow
@pytest.mark.parametrize("name", [*HARMFUL_COMMANDS, *HARMLESS_COMMANDS])
def test_promotion_waits_only_for_command_that_would_harm_active_node(world, name):
    arrange, text = ALL_COMMANDS[name]
    arrange(world)
    polls = run_with_slow_command(world, text, on_command=world.make_peers_unfit)
    assert any(has_role for _, has_role in polls) == (name in HARMLESS_COMMANDS)


def test_reboot_blocks_promotion_while_it_waits_between_harmless_commands():
    queue = SystemdQueue()
    systemd_answers = Event()
    queue.submit("check of disk", lambda: systemd_answers.wait(SLOW_SECONDS))
    assert not queue.blocks_promotion
    queue.submit("reboot", lambda: None, blocks_promotion=True)
    queue.submit("list of OS updates", lambda: None)
    assert queue.blocks_promotion
    systemd_answers.set()
    queue.advance(SLOW_SECONDS)
    assert not queue.blocks_promotion


@pytest.mark.slow
def test_node_stays_passive_until_late_installer_has_had_its_turn(world):
    order_agent_files(world)
    run_with_slow_command(world, INSTALLER_UNIT, on_command=world.make_peers_unfit)
    assert world.systemd.keepers == []
    assert len(world.systemd.installs) == 1
    assert world.read_codes("unfit") == ["systemd_busy"]


@pytest.mark.slow
def test_agent_makes_way_for_installer_at_once_after_undecided_cycle(world):
    """A cycle that waits for a handover uses up its period, and leaves no time for systemd."""
    order_agent_files(world)
    world.set_peer_voting("node2", rank=Rank(Tier.PREFERRED, 0, 1))
    world.systemd.delay_call = lambda call: 0.03 if INSTALLER_UNIT in call else 0
    world.advance_to_phase(0.02)
    assert world.run(WATCHDOG_USEC="1").seconds < PERIOD
    assert len(world.systemd.installs) == 1


@pytest.mark.slow
def test_agent_sends_all_commands_in_order_before_it_exits(world):
    order_application(world)
    world.systemd.delay_call = lambda call: 0 if " show " in call else 1.5
    world.advance_to_phase(PERIOD - 2 * CYCLE + 0.02)  # The commands outlast the run.
    assert world.run().code == 0
    assert [call for call, _ in world.systemd.calls] == [
        "systemctl reset-failed shop.service",
        "systemctl stop setup.service",
        "systemctl start --no-block setup.service",
    ]


@pytest.mark.slow
def test_setup_is_started_again_only_if_it_does_not_run(world):
    order_application(world)
    world.advance_to_phase(0.02)  # A run with one cycle is too short to begin the installation.
    world.run()
    processes = world.root / "sys/fs/cgroup/system.slice/setup.service/cgroup.procs"
    processes.parent.mkdir(parents=True)
    for content, starts in (("812\n", 0), ("", 1)):
        processes.write_text(content)
        world.systemd.calls.clear()
        world.run()
        assert len(world.systemd.calls) == starts


@pytest.mark.time_limit(5)
def test_watchdog_notification_does_not_wait_for_full_socket(tmp_path, monkeypatch):
    address = str(tmp_path / "notify")
    monkeypatch.setenv("NOTIFY_SOCKET", address)
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as systemd:
        systemd.bind(address)
        sent = int(Path("/proc/sys/net/unix/max_dgram_qlen").read_text()) + 5
        for _ in range(sent):
            notify_watchdog()
        received = []
        with suppress(BlockingIOError):
            while True:
                received.append(systemd.recv(100, socket.MSG_DONTWAIT))
    assert 0 < len(received) < sent
