"""Tests for units that a new application version no longer enables, or has forgotten to enable."""

import os
from pathlib import Path
from types import SimpleNamespace

import pytest

from agent.config.settings import AgentSettings
from agent.service.evaluate import evaluate_service
from agent.service.forgotten_units import find_forgotten_units
from agent.service.records import ServiceRecord
from agent.service.systemd import ACTIVE_TARGET, DISK_UNIT, STOP_UNIT, Unit
from agent.util.paths import DROPPED_DROP_IN
from agent.version.rollout.node_progress import VersionProgress
from agent.version.rollout.rollout_feature import RolloutFeature
from tests.agent.support.patch_agent import patch_agent
from tests.protocol.support.rollouts import ImmediateWorker
from tests.support.messages import assert_names

TARGET = ACTIVE_TARGET
DROPPED = {
    "PartOf": TARGET,
    "DropInPaths": f"/etc/systemd/system.control/worker.service.d/{DROPPED_DROP_IN}",
}


def evaluate(web, worker):
    """Return the status of a running web server next to a dropped worker and its queue."""
    properties = {
        TARGET: {"ActiveState": "active", "Wants": "web.service"},
        STOP_UNIT: {},
        "web.service": {"ActiveState": "active", "WantedBy": TARGET, **web},
        "worker.service": {"WantedBy": "multi-user.target", "Wants": "queue.service"}
        | DROPPED
        | worker,
        "queue.service": {"WantedBy": "worker.service"},
    }
    units = {
        name: Unit({"Id": name, "LoadState": "loaded", "ActiveState": "inactive", **values})
        for name, values in properties.items()
    }
    record = ServiceRecord(start_allowed=True, started_units=("worker.service",))
    return evaluate_service(units, record)


@pytest.mark.parametrize("worker", [{}, {"ActiveState": "failed"}, {"Requires": "web.service"}])
def test_agent_does_not_start_unit_removed_by_update(worker):
    status = evaluate({}, worker)
    assert {"queue.service", "worker.service"} <= {unit.name for unit in status.managed_units}
    assert (status.extra_start_units, status.warnings, status.failed_units) == ((), (), ())


def test_failure_of_removed_unit_is_reported_if_service_still_requires_it():
    assert "worker.service" in evaluate({"Requires": "worker.service"}, {}).failed_units


@pytest.mark.slow
def test_check_command_does_not_advise_enabling_unit_removed_by_update(world):
    world.paths.agent_unit.with_name("worker.service").write_text(f"[Unit]\nPartOf={TARGET}\n")
    assert "add-wants" in world.run("check").errors
    drop_in = world.paths.dropped_units_dir / "worker.service.d" / DROPPED_DROP_IN
    drop_in.parent.mkdir(parents=True)
    drop_in.touch()
    assert "add-wants" not in world.run("check").errors


@pytest.fixture
def find_forgotten(world, monkeypatch):
    """Return a function that installs worker.service, and lists the units that nothing starts."""
    world.join_unit("web.service", "active")
    world.paths.setup_checksums.touch()
    patch_agent(monkeypatch, run_systemd_command=world.systemd.execute)

    def install_and_find(owner=TARGET, **properties):
        unit_file = world.paths.agent_unit.with_name("worker.service")
        unit_file.write_text(f"[Unit]\nPartOf={owner}\n")
        os.utime(unit_file, (0, 0))  # tar restores the modification time.
        world.systemd.properties["worker.service"] = properties
        return find_forgotten_units(world.paths)

    return install_and_find


@pytest.mark.parametrize("owner", [TARGET, "web.service"])
def test_installed_unit_that_nothing_starts_is_reported_as_not_enabled(find_forgotten, owner):
    assert find_forgotten(owner) == ("worker.service",)


@pytest.mark.parametrize(
    "properties",
    [
        {"ActiveState": "active"},
        {"Type": "oneshot"},
        {"TriggeredBy": "worker.socket"},
        {"RequiredBy": "nightly.service"},
        {"owner": "ssh.service"},
    ],
)
def test_unit_that_needs_no_enabling_is_not_reported_as_disabled(find_forgotten, properties):
    assert find_forgotten(**properties) == ()


def test_unit_file_of_earlier_version_is_not_reported_as_disabled(world, find_forgotten):
    later = world.paths.setup_checksums.stat().st_mtime + 3600
    os.utime(world.paths.setup_checksums, (later, later))
    assert find_forgotten() == ()


def test_units_not_shipped_by_application_are_not_reported_as_disabled(world, find_forgotten):
    world.paths.agent_unit.with_name(DISK_UNIT).write_text(f"[Unit]\nPartOf={TARGET}\n")
    optional = Path(world.paths.root, "lib/systemd/system/web-tcp.socket")
    optional.parent.mkdir(parents=True, exist_ok=True)
    optional.write_text("[Unit]\nPartOf=web.service\n")
    assert find_forgotten() == ("worker.service",)


def test_canary_fails_if_new_version_ships_unit_that_nothing_starts(world, find_forgotten):
    find_forgotten()
    background = SimpleNamespace(create_worker=lambda _: ImmediateWorker())
    executor = SimpleNamespace(paths=world.paths, settings=AgentSettings())
    feature = RolloutFeature(executor, background, 0)
    starting = VersionProgress("2", proven_version="")
    assert feature.reject_forgotten_units(starting) == starting
    state = feature.reject_forgotten_units(starting._replace(serving_since=1.0))
    assert_names(state.failure_reason, "worker.service")
