"""Tests for `Reason`, which has a message for people and a code for programs."""

import re

import pytest

from agent.util.clocks import read_boot_clock
from agent.util.json_codec import to_json
from agent.util.reason import Reason, parse_reason
from deploy.status.explaining.hints import format_hint
from tests.agent.support.agent_source import SOURCE, insert_after_definition
from tests.agent.support.fake_systemd import write_program

FAILED = Reason("service_failed", "its service failed: a.service", unit="a.service", disk="")


def test_appending_text_to_status_message_keeps_its_reason_code():
    assert str(FAILED) == "its service failed: a.service"
    assert to_json([FAILED]) == ["its service failed: a.service"]
    longer = FAILED.with_suffix("; the next try is in 5 s")
    assert longer.message == "its service failed: a.service; the next try is in 5 s"
    expected = {"code": "service_failed", "unit": "a.service"}
    assert longer.describe_code() == FAILED.describe_code() == expected


def test_status_includes_reason_code_of_underlying_cause():
    larger = Reason("gave_up", f"node1 gave the role up: {FAILED}", cause=FAILED)
    assert larger.describe_code() == {"code": "gave_up", "cause": FAILED.describe_code()}
    stored = parse_reason(to_json(larger))
    assert stored == larger
    assert stored.code is None
    assert Reason("gave_up", "it gave up", cause=stored).describe_code() == {"code": "gave_up"}


REWORD_REASONS = """
def _init_reworded(self, code, message, *args, _init=Reason.__init__, **fields):
    _init(self, code, f"<{code}>", *args, **fields)

Reason.__init__ = _init_reworded
"""


def fail_unit(world):
    world.join_unit("a.service")
    world.systemd.state_after_start = "failed"


def fail_setup(world):
    (world.paths.config_dir / "setup.sha256").touch()
    (world.paths.config_dir / "setup.failed").write_text("setup.sh failed (exit code 7)\n")


def fail_health_check(world):
    write_program(world.paths.config_dir / "health.d/disk", "exit 1")
    world.paths.health.write_text(f"{read_boot_clock()} 3 0 1\ndisk failed (exit code 1)\n")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("cause_fault", "hint"),
    [
        (fail_unit, " -- systemctl reset-failed`"),
        (fail_setup, " -- cat /etc/bootstrap/setup.said`"),
        (fail_health_check, " -- cat /run/bootstrap/health.said`"),
    ],
)
def test_troubleshooting_hints_do_not_depend_on_wording_of_status(world, cause_fault, hint):
    world.make_peers_unfit()
    cause_fault(world)
    agent = insert_after_definition(world.localize_agent(SOURCE), "Reason", REWORD_REASONS)
    world.paths.agent_file.write_text(agent)
    assert world.run().code == 0
    status = world.read_status()
    assert re.fullmatch(r"<\w+>", status["unfit"])
    assert hint in format_hint(status["codes"]["unfit"])
