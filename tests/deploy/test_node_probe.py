"""Test the script that `azure prove` runs on a node. The lab tests run it against a real disk."""

import json
from types import SimpleNamespace

import pytest

from deploy.prove import node_probe
from tests.support.http_server import NOT_FOUND, Page, open_web_servers

RESERVATIONS = {
    "unreserved": (0, None, False),
    "new machine": (5, None, True),
    "own reservation": (5, (5, "node1"), False),
    "possibly own reservation during handover": (5, (6, "node2"), False),
    "held by the node that it voted for": (5, (5, "node2"), True),
    "held by a node elected while it was off": (6, (5, "node1"), True),
}


@pytest.fixture
def node(tmp_path, monkeypatch):
    """Return a directory that holds all files of node1."""
    monkeypatch.setattr(node_probe, "CONFIG_DIR", tmp_path)
    monkeypatch.setattr(node_probe, "RUNTIME_DIR", tmp_path)
    monkeypatch.setattr(node_probe, "STATUS_FILE", tmp_path / "status.json")
    (tmp_path / "identity.json").write_text('{"name": "node1"}')
    return tmp_path


@pytest.mark.parametrize("case", RESERVATIONS)
def test_disk_reservation_held_by_another_node_is_detected(node, case):
    key, last_vote, is_foreign = RESERVATIONS[case]
    if last_vote:
        (node / "term").write_text(json.dumps([*last_vote, "epoch"]))
    assert node_probe.is_foreign_reservation(key) == is_foreign


@pytest.mark.parametrize(
    ("cycle_starts", "delays"),
    [
        ((1007.0, 1020.4, 1022.0, 1040.3), {"1020": 0.4, "1040": 0.3}),
        ((1022.0, 1024.0, 1040.3), {"1040": 0.3}),
        ((1007.0, 1019.96, 1021.96), {"1020": 0}),
        ((1007.0, 1022.0), {"1020": 2}),
    ],
    ids=["in time", "agent boots after the probe", "clock drifts", "late"],
)
def test_agent_start_delay_is_measured_once_per_timer_interval(node, cycle_starts, delays):
    counts = {}
    (node / "status.json").write_text('{"period_seconds": 20}')
    for began in cycle_starts:  # The first run started at boot.
        state = {"began_seconds": began - 1000, "wall_offset_seconds": 1000.0}
        (node / "state.json").write_text(json.dumps(state))
        node_probe.record_run_delay(counts)
    assert counts["late_seconds"] == delays


def test_reboot_keeps_earlier_delays_and_adds_none_for_its_first_run(node, monkeypatch):
    results_file = node / "prove.json"
    monkeypatch.setattr(node_probe, "RESULTS_FILE", results_file)
    monkeypatch.setattr(node_probe, "POLL_INTERVAL_SECONDS", 0)
    (node / "status.json").write_text('{"period_seconds": 20}')

    def boot(*cycle_starts):
        """Run the probe, with one poll for each of the agent's election cycles."""

        def count_polls():
            for count, began in enumerate(cycle_starts, start=1):
                state = {"began_seconds": began - 1000, "wall_offset_seconds": 1000.0}
                (node / "state.json").write_text(json.dumps(state))
                yield count

        monkeypatch.setattr(node_probe, "itertools", SimpleNamespace(count=count_polls))
        node_probe.publish_results_forever()

    boot(1007.0, 1020.4)
    boot(1102.0, 1120.3)
    assert json.loads(results_file.read_text())["late_seconds"] == {"1020": 0.4, "1120": 0.3}


@pytest.mark.parametrize(
    ("response", "is_answer"),
    [
        (Page('{"DocumentIncarnation": 0, "Events": []}'), True),
        (NOT_FOUND, False),
        (Page("{}"), False),
    ],
    ids=["no events", "not found", "no list"],
)
def test_only_a_list_of_events_counts_as_response_of_scheduled_events(
    node, monkeypatch, response, is_answer
):
    (node / "announced.json").write_text('""')
    monkeypatch.setattr(node_probe, "RESULTS_FILE", node / "prove.json")
    monkeypatch.setattr(node_probe, "POLL_INTERVAL_SECONDS", 0)
    monkeypatch.setattr(node_probe, "itertools", SimpleNamespace(count=lambda: [0]))
    monkeypatch.setattr(node_probe, "record_disk_state", lambda _: None)  # There is no disk.
    with open_web_servers() as web:
        site = web.site("127.0.0.1")
        site.pages["/events"] = response
        monkeypatch.setattr(node_probe, "EVENTS_URL", f"{site.url}/events")
        node_probe.publish_results_forever()
    assert site.asked[0].headers["Metadata"] == "true"
    assert ("events_seconds" in json.loads((node / "prove.json").read_text())) == is_answer


def test_scheduled_events_are_timed_only_in_the_first_boot(node, monkeypatch):
    monkeypatch.setattr(node_probe, "BOOT_ID_FILE", node / "boot_id")
    results = {}
    for boot_id, is_first_boot in (("a", True), ("a", True), ("b", False)):
        (node / "boot_id").write_text(boot_id)
        node_probe.record_boot(results)
        assert ("events_seconds" not in results) == is_first_boot
    assert results["events_seconds"] is None
