"""What a node of `azure prove` tells of itself. tests/lab/test_disk.py has it ask a real disk."""

import json

import pytest

from deploy.prove import node_probe

RESERVED = {
    "a free disk": (0, None, False),
    "a machine that is new": (5, None, True),
    "its own": (5, (5, "node1"), False),
    "perhaps its own, while another node gets the role": (5, (6, "node2"), False),
    "the node's that it voted for": (5, (5, "node2"), True),
    "a node's that became active while it was off": (6, (5, "node1"), True),
}


@pytest.fixture
def node(tmp_path, monkeypatch):
    """node1, whose files are all in one folder."""
    monkeypatch.setattr(node_probe, "CONFIG_DIR", tmp_path)
    monkeypatch.setattr(node_probe, "RUNTIME_DIR", tmp_path)
    monkeypatch.setattr(node_probe, "STATUS_FILE", tmp_path / "status.json")
    monkeypatch.setattr(node_probe, "STARTED_AT", 1005.0)
    (tmp_path / "identity.json").write_text('{"name": "node1"}')
    return tmp_path


@pytest.mark.parametrize("case", RESERVED)
def test_a_node_writes_to_the_disk_only_while_another_one_has_it(node, case):
    key, greatest, is_anothers = RESERVED[case]
    if greatest:
        (node / "term").write_text(json.dumps([*greatest, "epoch"]))
    assert node_probe.is_foreign_reservation(key) == is_anothers


def test_a_run_is_as_late_as_its_first_look(node):
    counts = {}
    (node / "status.json").write_text('{"period_seconds": 20}')
    for began in (1007.0, 1020.4, 1022.0, 1040.3):  # the first run began with the boot
        state = {"began_seconds": began - 1000, "wall_offset_seconds": 1000.0}
        (node / "state.json").write_text(json.dumps(state))
        node_probe.record_run_delay(counts)
    assert counts == {"late_seconds": {"1020": 0.4, "1040": 0.3}}
