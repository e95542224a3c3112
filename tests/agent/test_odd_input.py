"""No input from outside may raise an undeclared error, or cost an active node its role.

Each test damages a real sample, either byte by byte or by replacing one JSON value.
"""

import contextlib
import json

import pytest
from hypothesis import given
from hypothesis import strategies as st

from agent import ConfigError
from agent.config.release import parse_release, parse_unverified_generation
from agent.protocol.context import apply_release_directives
from agent.protocol.marker import (
    MARKER_OPEN_TAG,
    _compute_mac,
    _encode_canonical_json,
    compute_members_digest,
    parse_marker,
)
from agent.protocol.rollout import RolloutStep
from agent.util.http_types import HttpResponse
from agent.util.json_codec import to_json
from tests.agent.support.busy_node import open_busy_node
from tests.agent.support.world import EVENTS, INSTANCE, LOAD_BALANCER
from tests.support.http_server import Page
from tests.support.mutants import (
    encode_document,
    mutate,
    mutate_document,
    postpone_garbage_collection,  # noqa: F401 - a fixture
    seeded,
)

pytestmark = [pytest.mark.slow, pytest.mark.time_limit(300)]


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    with open_busy_node(tmp_path_factory.mktemp("busy") / "root") as opened:
        yield opened


def assert_no_task_failed(node):
    """Assert that the agent has contained no error. It logs each one with its traceback."""
    assert b"Traceback" not in node.paths.logfile.read_bytes()


def assert_serves_without_errors(node):
    assert node.run() == 0, node.world.read_log()[-5:]
    assert node.passes_probe, node.world.read_status()["reason"]
    assert_no_task_failed(node)


# ---- Peers


def read_peer_page(node):
    node.restore()
    return node.world.sign_marker(node.world.make_marker("node3")).encode()


def parse_peer_page(node, page):
    response = HttpResponse(200, page, {}, is_complete=True)
    with contextlib.suppress(ConfigError):
        return parse_marker(node.world.make_context("node1"), "node3", response)
    return None


def test_no_flipped_bit_changes_heartbeat_or_raises_undeclared_error(node):
    page = read_peer_page(node)
    intact = parse_peer_page(node, page)
    assert intact.sender == "node3"
    for index in range(len(page)):
        for bit in range(8):
            flipped = page[:index] + bytes([page[index] ^ 1 << bit]) + page[index + 1 :]
            assert parse_peer_page(node, flipped) in (None, intact)


@seeded(300)
@given(st.data())
def test_damaged_heartbeat_is_refused_or_unchanged(node, data):
    page = read_peer_page(node)
    damaged = data.draw(mutate(page))
    assert parse_peer_page(node, damaged) in (None, parse_peer_page(node, page))


@pytest.mark.rotating
@seeded(200)
@given(st.data())
def test_odd_but_signed_heartbeat_of_one_peer_does_not_demote(node, data):
    """Only a faulty agent could send this. It may ask for the role, but it cannot crash others."""
    node.restore()
    world = node.world
    step = RolloutStep(1, 1, node.release["application"]["version"], 0, "waits", "node3")
    marker = world.make_marker("node3", job_due_times={"backup.timer": 1}, rollout_step=step)
    marker = marker._replace(vote=world.make_vote("node3"), enabled_units=("shop.service",))
    members = compute_members_digest(world.make_context("node3"))
    fields = data.draw(mutate_document(to_json(marker) | {"members": members}))
    key = bytes.fromhex(world.keys[0])
    fields["mac"] = _compute_mac(key, _encode_canonical_json(fields))
    page = MARKER_OPEN_TAG.encode() + encode_document(fields) + b"</script>"
    world.serve_marker("node3", Page(page))
    assert_serves_without_errors(node)


# ---- Releases and Azure's metadata


@seeded(600)
@given(st.data())
def test_damaged_release_is_parsed_or_refused(node, data):
    damaged = data.draw(mutate(json.dumps(node.release).encode()))
    with contextlib.suppress(ConfigError):
        assert parse_unverified_generation(damaged) > 0
    with contextlib.suppress(ConfigError):
        release = parse_release(damaged)
        context = apply_release_directives(release, node.world.make_context("node1"), 0)
        assert len(context.order) % 2 == 1


@seeded(400)
@given(st.data())
def test_damaged_metadata_is_parsed_or_refused(node, data):
    agent = node.agent
    node.world.announce_events("Reboot")
    path = data.draw(st.sampled_from([INSTANCE, LOAD_BALANCER, EVENTS]))
    page = node.world.cloud.site(node.world.metadata_host).pages[path]
    node.world.serve_metadata(path, Page(data.draw(mutate(page.body.encode()))))
    agent.TASK_ERRORS.current.clear()
    with contextlib.suppress(agent.RequestError):
        assert agent.fetch_identity(agent.create_session()).name
    with contextlib.suppress(agent.RequestError):
        for event in agent.fetch_scheduled_events(agent.create_session()):
            assert event.EventType in agent.DISRUPTIVE_EVENT_TYPES
    assert agent.TASK_ERRORS.current == {}
    node.world.serve_identity("node1")
    node.world.announce_events()


# ---- The agent's own files

SAFETY_FILES = {
    *("state.json", "keeper", "lease_until", "starts", "health", "service", "application.json"),
    *("loader.conf", "cluster.key", "nodes_info.json", "release.json", "setup.sha256", "stopped"),
    "unserved",  # Any text in this file is a confirmed failure of Apache.
}
"""If one of these is damaged, the node may have to step down, but it must say why."""


def list_own_files(node):
    """Return the files that the agent reads, apart from its own program and scripts."""
    node.restore()
    paths = node.paths
    files = [*paths.runtime_dir.iterdir(), *paths.config_dir.iterdir()]
    files += [*paths.releases_dir.glob("*/*.json"), *paths.document_root.iterdir(), paths.history]
    return sorted(path for path in files if path.is_file() and path.suffix not in (".py", ".sh"))


@pytest.mark.rotating
@seeded(300)
@given(st.data())
def test_damaged_file_causes_no_internal_error(node, data):
    path = data.draw(st.sampled_from(list_own_files(node)))
    path.write_bytes(data.draw(mutate(path.read_bytes())))
    if path.name in SAFETY_FILES and path != node.paths.last_release_check:
        assert node.run() in (0, 2), node.world.read_log()[-5:]
        assert_no_task_failed(node)
    else:
        assert_serves_without_errors(node)


def test_checksums_that_are_not_unicode_cause_no_internal_error(node):
    node.restore()
    path = node.paths.config_dir / "application.json"
    path.write_text(json.dumps(json.loads(path.read_text()) | {"files": "\udce9"}))
    assert node.run() in (0, 2), node.world.read_log()[-5:]
    assert_no_task_failed(node)


ABSENT_FILES = {
    "run/bootstrap/errors.json": '{"build": "", "errors": {"log": ["OSError", "full"]}}',
    "run/bootstrap/overran": "shop.service lease\n",
    "run/bootstrap/approved.json": '["an event"]',
    "run/bootstrap/frozen": "7\n",
    "etc/bootstrap/patched": "1790000000 done partly\n",
    "etc/bootstrap/killed_stop.json": '{"at": 1790000000, "message": "killed", "unit": "a"}',
    "etc/bootstrap/overdue.json": '[1790000000, {"orders": 1780000000}]',
    "etc/bootstrap/files.refused": "0123456789ab /etc/x exists\n",
    "etc/bootstrap/cluster.key.next": f"{'5e' * 32} 1\n",
}
"""Samples of the files that a healthy node does not have."""


@pytest.mark.rotating
@seeded(100)
@given(st.data())
def test_damaged_record_of_earlier_trouble_does_not_demote(node, data):
    node.restore()
    name = data.draw(st.sampled_from(sorted(ABSENT_FILES)))
    (node.world.root / name).write_bytes(data.draw(mutate(ABSENT_FILES[name].encode())))
    assert_serves_without_errors(node)
