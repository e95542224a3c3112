"""Test what becomes of an optional unit that keeps exiting with an error.

tests/lab/test_jobs_of_versions.py has the real systemd and its journal.
"""

import json
import time
from types import SimpleNamespace

import pytest

from agent.features import crashing_units
from agent.protocol.local_status import VersionStatus
from agent.protocol.rollout import UNPROVEN_VERSION, RolloutState, RolloutStep
from agent.service.evaluate import evaluate_service
from agent.service.records import ServiceRecord
from agent.service.service_status import UnsteadyUnit
from agent.service.systemd import ACTIVE_ENTER, ACTIVE_TARGET, STOP_UNIT, Unit
from agent.version.rollout.node_progress import VersionProgress
from agent.version.rollout.version_trial import detect_crashing_unit
from tests.agent.support.fake_systemd import write_program
from tests.agent.support.node_warnings import read_warnings
from tests.agent.test_application_update import adopt_application

WORKER = "worker.service"
OLD, NEW = "1 0a0a0a0a", "2 0b0b0b0b"
STARTED = {"MESSAGE_ID": "39f53479d3a045ac8e11786248231fbf"}
FAILED = {"MESSAGE_ID": "d9b373ed55a64feb8242e02dbe79a49c", "UNIT_RESULT": "exit-code"}
SUCCEEDED = {"MESSAGE_ID": "7ad2d189f7e94e70a38c781354912448"}
ENTRIES_BY_LETTER = {
    "e": [STARTED, FAILED],
    "k": [STARTED, FAILED | {"UNIT_RESULT": "signal"}],
    "t": [STARTED, FAILED | {"UNIT_RESULT": "timeout"}],
    "0": [STARTED, SUCCEEDED],
    "l": [STARTED, SUCCEEDED, *[FAILED | {"UNIT_RESULT": "start-limit-hit"}] * 5],
    "r": [STARTED],
    "?": [FAILED],
}


def write_journal(directory, runs, first_second):
    """Write a journalctl that shows one run of the worker in each second."""
    lines = [
        json.dumps(entry | {"INVOCATION_ID": f"run{at}", "__MONOTONIC_TIMESTAMP": f"{at}000000"})
        for at, letter in enumerate(runs, start=first_second)
        for entry in ENTRIES_BY_LETTER[letter]
    ]
    (directory / "output").write_text("\n".join(lines))
    write_program(directory / "journalctl", f"cat {directory / 'output'}")


@pytest.mark.parametrize(
    ("runs", "first_second", "is_crashing"),
    [
        pytest.param("0eekee", 200, True, id="five errors"),
        pytest.param("eeeeer", 200, True, id="the next run has begun"),
        pytest.param("eeee", 200, False, id="four errors"),
        pytest.param("eeee0eeee", 200, False, id="a success in between"),
        pytest.param("eeeee0", 200, False, id="recovered"),
        pytest.param("000000", 200, False, id="exits after each batch"),
        pytest.param("0000l", 200, False, id="start limit after good batches"),
        pytest.param("ttttt", 200, False, id="RuntimeMaxSec="),
        pytest.param("?????", 200, False, id="the journal omits successes"),
        pytest.param("eeeeeeeer", 101, False, id="waited for its database"),
        pytest.param("eeeeee", 50, False, id="earlier term"),
    ],
)
def test_only_five_errors_in_a_row_count(tmp_path, monkeypatch, runs, first_second, is_crashing):
    write_journal(tmp_path, runs, first_second)
    monkeypatch.setenv("PATH", str(tmp_path), prepend=":")
    unit = UnsteadyUnit(WORKER, service_started_at=100, excused_until=130)
    assert crashing_units.is_unit_crashing(unit) == is_crashing


RESTARTING = {"ActiveState": "activating", "SubState": "auto-restart", "NRestarts": "9"}
RUNNING = {"ActiveState": "active", "MainPID": "7", "Result": "success"}


@pytest.mark.parametrize(
    ("properties", "up_seconds", "is_looked_up"),
    [
        (RESTARTING | {"Result": "exit-code"}, 0, True),
        ({"ActiveState": "failed", "Result": "exit-code"}, 0, True),
        (RUNNING | {"NRestarts": "9"}, 1, True),
        (RUNNING | {"NRestarts": "9"}, 70, False),
        (RUNNING | {"NRestarts": "0"}, 1, False),
        (RESTARTING | {"Result": "success"}, 0, False),
    ],
)
def test_journal_is_asked_only_about_a_unit_that_may_be_crashing(
    properties, up_seconds, is_looked_up
):
    started = {ACTIVE_ENTER: str(int((time.monotonic() - up_seconds) * 1e6))}
    units = {
        ACTIVE_TARGET: {"Wants": "web.service", "ActiveState": "active"},
        STOP_UNIT: {},
        "web.service": RUNNING | {"Wants": WORKER, "ConsistsOf": WORKER, "NRestarts": "9"},
        WORKER: {"PartOf": "web.service", "WantedBy": "web.service"} | properties | started,
    }
    defaults = {"LoadState": "loaded", "ActiveState": "inactive", "Type": "simple"}
    units = {name: Unit(defaults | {"Id": name} | own) for name, own in units.items()}
    status = evaluate_service(units, ServiceRecord(start_allowed=True))
    assert [unit.name for unit in status.unsteady_units] == [WORKER] * is_looked_up


@pytest.mark.parametrize(
    ("changes", "fails"),
    [
        pytest.param({}, True, id="new crash"),
        pytest.param({"peer": ("0a0a0a0a:other.service",)}, True, id="another unit crashed before"),
        pytest.param({"peer": (f"09090909:{WORKER}",)}, True, id="crashed in an older version"),
        pytest.param({"peer": (f"0a0a0a0a:{WORKER}",)}, False, id="a peer saw it crash before"),
        pytest.param({"own": (f"0a0a0a0a:{WORKER}",)}, False, id="this node saw it crash before"),
        pytest.param({"previous": ""}, False, id="first version"),
        pytest.param({"proven": NEW}, False, id="has passed its trial"),
    ],
)
def test_version_fails_only_for_a_crash_that_it_has_introduced(changes, fails):
    case = {"previous": OLD, "proven": UNPROVEN_VERSION, "own": (), "peer": ()} | changes
    step = RolloutStep(version=NEW, state=RolloutState.ON_TRIAL, previous_version=case["previous"])
    state = VersionProgress(version=NEW, proven_version=case["proven"], rollout_step=step)
    local = VersionStatus(crashing_units=(WORKER,), known_crashes=case["own"])
    result = SimpleNamespace(
        context=SimpleNamespace(application=local),
        view=SimpleNamespace(markers={"node1": SimpleNamespace(known_crashes=case["peer"])}),
    )
    failed = detect_crashing_unit(state, result)
    assert (failed and failed.failed_unit) == (WORKER if fails else None)


@pytest.mark.slow
def test_active_node_warns_until_the_worker_recovers_and_tells_the_next_canary(world):
    world.join_unit("web.service", "active")
    world.systemd.units[WORKER] = "activating"
    world.systemd.properties["web.service"] = {"Wants": WORKER, "ConsistsOf": WORKER}
    tied = {"PartOf": "web.service", "WantedBy": "web.service"}
    world.systemd.properties[WORKER] = tied | RESTARTING | {"Result": "exit-code"}
    write_journal(world.bin_dir, "eeeee", 200)
    adopt_application(world, f"{'0' * 64}  setup.sh", OLD, installed=True)
    world.start_as_active()
    for _ in range(3):
        world.run()
    assert world.is_active
    assert read_warnings(world)["unit_failed"]["unit"] == WORKER
    assert world.read_marker_for("node2").known_crashes == (f"0a0a0a0a:{WORKER}",)

    write_journal(world.bin_dir, "eeeee0", 200)
    for _ in range(2):
        world.run()
    assert "unit_failed" not in read_warnings(world)
