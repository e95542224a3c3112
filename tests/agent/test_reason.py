"""A reason is a sentence for people, and has a code for programs."""

import json
import re

import pytest

from deploy.status.hints import format_hint
from tests.agent.support import loader
from tests.agent.support.fake_systemd import write_program
from tests.agent.support.loader import Reason, get_reason_code

FAILED = Reason("service_failed", "its service failed: a.service", unit="a.service", disk="")


def test_a_reason_passes_for_a_sentence_and_keeps_its_code_when_words_are_added():
    assert FAILED == "its service failed: a.service"
    assert json.dumps([FAILED]) == '["its service failed: a.service"]'
    longer = FAILED + "; the next try is in 5 s"
    assert longer == "its service failed: a.service; the next try is in 5 s"
    assert longer.fields == FAILED.fields == {"code": "service_failed", "unit": "a.service"}


def test_a_larger_sentence_has_a_code_of_its_own_and_names_its_cause():
    larger = Reason("gave_up", f"node1 gave the role up: {FAILED}", cause=FAILED)
    assert larger.fields == {"code": "gave_up", "cause": FAILED.fields}
    assert get_reason_code(f"{larger}") == ""  # what was read from a file has no code
    assert Reason("gave_up", "node1 gave the role up: why", cause="why").fields == {
        "code": "gave_up"
    }


def a_unit_fails(world):
    world.joins("a.service")
    world.systemd.starts_as = "failed"


def setup_fails(world):
    (world.paths.config_dir / "setup.sha256").touch()
    (world.paths.config_dir / "setup.failed").write_text("setup.sh failed (exit code 7)\n")


def a_health_check_fails(world):
    write_program(world.paths.config_dir / "health.d/disk", "exit 1")
    world.paths.health.write_text(f"{loader.read_boot_clock()} 3 0 1\ndisk failed (exit code 1)\n")


@pytest.mark.parametrize(
    ("happens", "remedy"),
    [
        (a_unit_fails, "`sudo systemctl reset-failed a.service`"),
        (setup_fails, "`sudo cat /etc/bootstrap/setup.said`"),
        (a_health_check_fails, "`sudo cat /run/bootstrap/health.said`"),
    ],
)
def test_an_agent_whose_sentences_are_all_others_gets_the_same_advice(world, happens, remedy):
    happens(world)
    source, sentence = world.installed(loader.SOURCE), "super().__new__(cls, sentence)"
    assert source.count(sentence) == 1
    world.paths.agent_file.write_text(source.replace(sentence, 'super().__new__(cls, f"<{code}>")'))
    assert world.run().code == 0
    said = world.status()
    assert re.fullmatch(r"<\w+>", said["unfit"])
    assert remedy in format_hint(said["codes"]["unfit"])
