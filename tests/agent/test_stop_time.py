"""Tests for the time that the agent gives the service to stop, and the disk to be flushed."""

import os

import pytest

from agent.config.identity import Identity
from agent.protocol.state import RolePhase
from agent.rules.effects import Demote
from agent.runtime import executor as agent_executor
from agent.runtime.effective_settings import load_effective_settings
from agent.util.files import read_optional_text
from tests.agent.support.patch_agent import agent_clock


def create_executor(world, conf_line=""):
    world.join_unit("writer.service")
    world.paths.loader_conf.write_text(f"{world.paths.loader_conf.read_text()}\n{conf_line}\n")
    settings = load_effective_settings(world.paths, None)
    return agent_executor.create_executor(Identity("node1", ""), settings, None, world.paths)[0]


@pytest.mark.parametrize(
    ("conf_line", "flush_seconds"), [("", 50), ("stop_seconds = 10", 50), ("stop_seconds = 30", 30)]
)
def test_shutdown_waits_for_disk_flush(world, conf_line, flush_seconds):
    executor = create_executor(world, conf_line)
    world.paths.disk_flush_flag.touch()
    world.paths.leaving_flag.touch()
    for age_seconds in (flush_seconds - 3, flush_seconds + 1):
        began_at = agent_clock().time() - age_seconds
        os.utime(world.paths.leaving_flag, (began_at, began_at))
        assert executor.node.build_context().is_leaving == (age_seconds > flush_seconds)


@pytest.mark.parametrize(("seconds", "text"), [(None, None), (60.0, "7 60\n")])
def test_only_planned_demotion_extends_the_stop_of_its_own_term(world, seconds, text):
    executor = create_executor(world)
    executor.term = 7
    executor.execute(Demote(None, seconds))
    executor.role = RolePhase.STOPPING
    assert executor.observe().planned_stop_seconds == seconds
    assert read_optional_text(world.paths.runtime_dir / "planned") == text
    executor.term = 8
    assert executor.observe().planned_stop_seconds is None


@pytest.mark.slow
def test_lost_lease_is_no_planned_demotion(world):
    """The other nodes may promote a successor at once, although this node has no fault."""
    world.join_unit("writer.service", "active")
    world.start_as_active()
    world.run()
    assert world.is_active
    world.take_offline(*world.peers)
    world.run()
    world.run()
    assert not world.is_active
    assert not (world.paths.runtime_dir / "planned").exists()
