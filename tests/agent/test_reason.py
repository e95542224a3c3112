"""A reason is a sentence for people, and has a code for programs."""

import re

import pytest

from deploy.status.hints import format_hint
from tests.agent.support import loader
from tests.agent.support.fake_systemd import write_program
from tests.agent.support.loader import Reason

FAILED = Reason("service_failed", "its service failed: a.service", unit="a.service", disk="")


def test_a_reason_passes_for_a_sentence_and_keeps_its_code_when_words_are_added():
    assert str(FAILED) == "its service failed: a.service"
    assert loader.to_json([FAILED]) == ["its service failed: a.service"]
    longer = FAILED.with_suffix("; the next try is in 5 s")
    assert longer.message == "its service failed: a.service; the next try is in 5 s"
    expected = {"code": "service_failed", "unit": "a.service"}
    assert longer.describe_code() == FAILED.describe_code() == expected


def test_a_larger_sentence_has_a_code_of_its_own_and_names_its_cause():
    larger = Reason("gave_up", f"node1 gave the role up: {FAILED}", cause=FAILED)
    assert larger.describe_code() == {"code": "gave_up", "cause": FAILED.describe_code()}
    stored = loader.parse_reason(loader.to_json(larger))
    assert stored == larger
    assert stored.code is None
    assert Reason("gave_up", "it gave up", cause=stored).describe_code() == {"code": "gave_up"}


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
    source, sentence = world.installed(loader.SOURCE), "code=code, message=message"
    assert source.count(sentence) == 1
    world.paths.agent_file.write_text(source.replace(sentence, 'code=code, message=f"<{code}>"'))
    assert world.run().code == 0
    said = world.status()
    assert re.fullmatch(r"<\w+>", said["unfit"])
    assert remedy in format_hint(said["codes"]["unfit"])
