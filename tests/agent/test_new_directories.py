"""Test how the agents find out which of them have files in a new version's directories."""

import json

import pytest

from agent.directories.survey import PeerFiles, read_directory_survey
from agent.protocol.directory_report import DirectoryReport

NEW = "/var/lib/new"
QUESTION = DirectoryReport(new=(NEW,))


def run_twice(world):
    """Let the node hear a question, and answer it. Return the answer."""
    world.run()
    world.run()
    return world.read_marker_for("node2").directories


def test_heartbeat_has_no_report_unless_a_node_asks(world):
    assert run_twice(world) is None
    assert read_directory_survey(world.paths.runtime_dir) is None


@pytest.mark.parametrize(("name", "is_data"), [("a/b/order", True), ("a/.keep", False)])
def test_passive_node_gives_a_final_answer(world, name, is_data):
    path = world.root / NEW[1:] / name
    path.parent.mkdir(parents=True)
    path.touch()
    world.start_as_passive()
    world.set_peer_active("node2", directories=QUESTION)
    world.take_offline("node3")
    report = run_twice(world)
    assert report.has_files == {NEW: is_data}
    assert report.is_final


def test_active_node_answers_anew_when_its_service_writes(world):
    world.start_as_active()
    world.set_peer_voting("node2", directories=QUESTION)
    report = run_twice(world)
    assert world.is_active
    assert report.has_files == {NEW: False}
    assert not report.is_final
    (world.root / NEW[1:]).mkdir(parents=True)
    (world.root / NEW[1:] / "order").touch()
    assert run_twice(world).has_files == {NEW: True}


@pytest.mark.parametrize(
    ("report", "expected"),
    [
        ({"has_files": {NEW: False}, "is_final": True}, PeerFiles.NONE),
        ({"has_files": {NEW: False}}, PeerFiles.NONE_SO_FAR),
        ({"has_files": {NEW: True}, "is_final": True}, PeerFiles.SOME),
        ({}, PeerFiles.OTHER_AGENT),
    ],
)
def test_disk_program_learns_each_answer_and_each_silence(world, report, expected):
    world.set_peer_voting("node2", directories=QUESTION._replace(**report))
    world.take_offline("node3")
    world.run()
    survey = read_directory_survey(world.paths.runtime_dir)
    assert survey.answers == {NEW: {"node2": expected, "node3": PeerFiles.UNREACHABLE}}


def test_answer_of_an_active_peer_is_never_final(world):
    """The peer has become active since it looked, so its service may write at any moment."""
    report = QUESTION._replace(has_files={NEW: False}, is_final=True)
    world.start_as_passive()
    world.set_peer_active("node2", directories=report)
    world.run()
    survey = read_directory_survey(world.paths.runtime_dir)
    assert survey.answers[NEW]["node2"] == PeerFiles.NONE_SO_FAR


def test_directory_that_the_disk_has_lost_is_not_taken_for_new(world):
    description = world.paths.config_dir / "setup/service.json"
    description.parent.mkdir()
    description.write_text(json.dumps({"directories": [NEW]}))
    assert run_twice(world) is None
    assert read_directory_survey(world.paths.runtime_dir) is None
