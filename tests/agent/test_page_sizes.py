"""No page that the agent writes may exceed what its readers accept, older ones included."""

import json

import pytest

from agent.config.cluster_keys import write_keys
from agent.protocol.job_schedule import FailedRun, JobSchedule, LostRun
from agent.protocol.marker import compute_key_id, parse_marker, shorten_marker
from agent.protocol.rollout import RolloutStep
from agent.reporting.node_status import NodeStatus
from agent.reporting.status_page import write_status_page
from agent.util.http_types import HttpResponse
from agent.util.node_warning import NodeWarning
from agent.util.reason import parse_reason
from deploy.status.reading.fetch import MAX_RESPONSE_BYTES
from tests.agent.support.node_warnings import read_warnings
from tests.agent.support.notifications import run_periods

MAX_BYTES_OF_RELEASED_AGENTS = 8192


def make_keys(count):
    return tuple(bytes([number]) * 32 for number in range(count))


def make_large_marker(world, timer_count, outage=""):
    timers = tuple(f"billing-report-{number:03}.timer" for number in range(timer_count))
    lost = timers if outage else ()
    return world.make_marker(
        "node2",
        enabled_units=timers,
        job_due_times=dict.fromkeys(timers, 1_790_000_000),
        job_schedule=JobSchedule(
            running_since=dict.fromkeys(lost, 1_790_000_000),
            lost_runs=dict.fromkeys(lost, LostRun(1_790_000_000, 1_790_086_400)),
            failed_runs=dict.fromkeys(lost, FailedRun(1_790_000_000, "node1", 7)),
        ),
        node_outage=parse_reason(outage),
        application_error=outage or None,
        rollout_step=RolloutStep(reason=outage or None),
    )


def read_with_key(world, page, key):
    response = HttpResponse(200, page.encode(), {}, is_complete=True)
    marker = parse_marker(world.make_context("node1", keys=(key,)), "node2", response)
    assert marker.key_id == compute_key_id(key)
    return marker._replace(key_id="")


@pytest.mark.slow
def test_heartbeat_always_fits_and_is_readable_with_oldest_and_newest_key(world):
    for key_count in (1, 2, 7, 30):
        for timer_count, outage in ((0, ""), (46, ""), (500, ""), (500, "€" * 5000)):
            keys = make_keys(key_count)
            marker = make_large_marker(world, timer_count, outage)
            page = world.sign_marker(marker, keys=keys)
            assert len(page.encode()) <= MAX_BYTES_OF_RELEASED_AGENTS
            for key in (keys[0], keys[-1]):
                read = read_with_key(world, page, key)
                assert shorten_marker(read, 2) == shorten_marker(marker, 2)


@pytest.mark.parametrize(("key_count", "timer_count"), [(2, 46), (1, 100)])
def test_heartbeat_loses_nothing_while_newest_copy_fits(world, key_count, timer_count):
    keys = make_keys(key_count)
    marker = make_large_marker(world, timer_count)
    assert read_with_key(world, world.sign_marker(marker, keys=keys), keys[-1]) == marker


@pytest.mark.slow
def test_node_with_too_many_keys_serves_and_warns(world):
    keys = [bytes.fromhex(world.keys[0]), *make_keys(12)]
    write_keys(keys, world.paths)
    run_periods(world, 2)
    assert world.is_active
    assert "heartbeat_shortened" in read_warnings(world)


@pytest.mark.slow
@pytest.mark.wording
def test_remedy_for_too_many_keys_is_to_retire_them(world):
    write_keys([bytes.fromhex(world.keys[0]), *make_keys(12)], world.paths)
    run_periods(world, 2)
    assert "retire" in read_warnings(world)["heartbeat_shortened"]["remedy"]


def test_status_page_is_shortened_to_what_the_command_accepts(world):
    warnings = [NodeWarning("unit_failed", "€" * 5000, "start it")] * 300
    status = NodeStatus(warnings=warnings, running_jobs=("backup.service",) * 9000)
    write_status_page(world.paths, status)
    assert world.paths.status.stat().st_size <= MAX_RESPONSE_BYTES
    assert json.loads(world.paths.status.read_text())["warnings"][0]["remedy"] == "start it"
