"""Tests for reporting recurring tasks that have failed for too long."""

import json
import time
from types import SimpleNamespace
from urllib.parse import urlsplit

import pytest

from agent.config.release import PATCH_WINDOW_SECONDS
from agent.features.notifications.messages import OVERDUE_TASK_DESCRIPTIONS
from agent.features.overdue import (
    RECURRING_TASKS,
    UBUNTU_PRO_ATTACHMENT_PATH,
    TaskFailures,
    is_os_unsupported,
    update_task_failures,
)
from agent.reporting.legacy_status import OVERDUE_CODES
from agent.util.json_codec import read_json
from agent.util.node_warning import NodeWarning
from deploy.display.status import Screen
from deploy.status.judging.cluster_view import ClusterView
from deploy.status.reading.fetch import ClusterEndpoints, FetchResult
from deploy.status.reading.node_view import build_node_view
from tests.agent.support.metrics import read_metrics
from tests.agent.support.node_warnings import read_warnings
from tests.agent.support.notifications import configure_webhook, list_messages, run_periods
from tests.agent.support.patch_agent import agent_clock
from tests.support.http_server import NOT_FOUND
from tests.support.messages import assert_names

pytestmark = [pytest.mark.slow, pytest.mark.rotating]

DAY = 86_400


def set_patch_window(world, **changes):
    release = world.make_release(**changes)
    release["settings"]["patch_window"] = "Sun 02:00"
    world.adopt_release(release)


def break_release_site(world):
    configure_webhook(world)
    world.serve_release_file("release.json", NOT_FOUND)
    world.paths.last_release_check.unlink()  # Forget the last successful check.


def revoke_webhook(world):
    configure_webhook(world, NOT_FOUND)


def stall_updates(world):
    set_patch_window(world)
    (world.paths.config_dir / "patched").write_text(f"{int(agent_clock().time()) - DAY} waits\n")


def keep_packages_back(world):
    set_patch_window(world)
    (world.paths.config_dir / "patched").write_text(f"{int(agent_clock().time())} done\n")
    (world.paths.config_dir / "kept_back").touch()


def outlive_os_support(world):
    (world.root / "etc/os-release").write_text('NAME="x"\nVERSION_CODENAME=jammy\n')
    agent_clock().ahead_seconds += 2 * 365 * DAY


def attach_ubuntu_pro(world):
    file = world.root / UBUNTU_PRO_ATTACHMENT_PATH
    file.parent.mkdir(parents=True)
    file.touch()


def disable_features(world):
    world.adopt_release(world.make_release())


FAILURES = {
    "orders": (
        break_release_site,
        "`grep Releases: /var/log",
        lambda world: world.write_settings(bootstrap_url=""),
    ),
    "messages": (revoke_webhook, "`notify`", disable_features),
    "updates": (stall_updates, "`active-passive patch`", disable_features),
    "packages": (keep_packages_back, "`apt-get dist-upgrade`", disable_features),
    "support": (outlive_os_support, " OS ", attach_ubuntu_pro),
}
"""For each task: how to make it fail, the expected hint, and how to disable it."""


def backdate_failures(world, seconds):
    """Pretend that all current failures have lasted for `seconds` of uptime."""
    file = world.paths.runtime_dir / "overdue.json"
    at, since = json.loads(file.read_text())
    file.write_text(json.dumps([at, dict.fromkeys(since, at - seconds)]))


def render_status_output(world):
    """Return what the operator's `status` command prints for this node."""
    date = time.strftime("%a, %d %b %Y %H:%M:%S GMT", time.gmtime(agent_clock().time()))
    status = FetchResult(200, date=date, body=world.paths.status.read_bytes())
    node = build_node_view(
        SimpleNamespace(name="node1", zone=1, private_ip="-", public_ip="-"),
        FetchResult(200),
        status,
    )
    view = ClusterView("served", "", "node1", (), "node1", "", (node,))
    cluster = ClusterEndpoints((), "", None, 80, is_internal=False)
    return Screen(cluster, width=400).render(view).plain


@pytest.mark.parametrize("name", RECURRING_TASKS)
def test_recurring_task_that_fails_for_days_is_reported_as_overdue(world, name):
    stop, hint, disable = FAILURES[name]
    stop(world)
    run_periods(world, 2)
    days = RECURRING_TASKS[name].grace_days
    backdate_failures(world, days * DAY - 60)
    run_periods(world)
    assert world.read_status()["overdue"][name] == ""
    assert read_metrics(world)[f"overdue {name}"] == 0
    backdate_failures(world, days * DAY)
    run_periods(world, 2)
    assert hint in world.read_status()["overdue"][name]
    assert hint in str(NodeWarning(*read_warnings(world)[OVERDUE_CODES[name]].values()))
    assert RECURRING_TASKS[name].warning.message[:20] in render_status_output(world)
    assert read_metrics(world)[f"overdue {name}"] == 1
    assert world.read_marker_for("node2").overdue_tasks == (name,)
    disable(world)
    run_periods(world, 2)
    assert not world.read_status()["overdue"][name]


def test_witness_is_overdue_until_a_round_finds_no_updates_for_it(world):
    stall_updates(world)
    set_patch_window(world, drained=["node1"])
    run_periods(world, 2)
    backdate_failures(world, 8 * DAY)
    run_periods(world, 2)
    remedy = read_warnings(world)["updates_overdue"]["remedy"]
    assert_names(remedy, "apt-get upgrade", "reboot", "`active-passive patch`")
    assert "undrain" not in remedy
    (world.paths.config_dir / "patched").write_text(f"{int(agent_clock().time())} done\n")
    run_periods(world, 2)
    assert "updates_overdue" not in read_warnings(world)


def test_release_site_that_stops_answering_is_reported_within_minutes(world):
    configure_webhook(world)
    run_periods(world, 2)
    site = world.cloud.site(urlsplit(world.release_url).hostname)
    pages = dict(site.pages)
    world.serve_release_file("release.json", NOT_FOUND)
    run_periods(world, 2)
    assert not read_warnings(world)
    backdate_failures(world, 180)
    run_periods(world, 3)
    assert list(read_warnings(world)) == ["release_site_unreachable"]
    (message,) = list_messages(world)[1:]
    assert_names(message, "release web site", "node1")
    site.pages.update(pages)
    run_periods(world, 2)
    assert not read_warnings(world)
    # The warning must not come back after a reboot.
    assert read_json(world.paths.overdue_state, TaskFailures).failing_since == {}


def test_new_cluster_has_no_overdue_tasks(world):
    world.write_settings(bootstrap_url=world.release_url)  # The site has no release yet.
    run_periods(world, 2)
    assert json.loads((world.paths.runtime_dir / "overdue.json").read_text())[1] == {}
    assert not (world.paths.runtime_dir / "news.json").exists()


def test_record_of_failures_is_created_once_while_no_task_fails(world):
    run_periods(world)
    created = world.paths.overdue_state.stat()
    world.advance_clock(3600)
    run_periods(world)
    assert world.paths.overdue_state.stat().st_mtime_ns == created.st_mtime_ns
    assert read_json(world.paths.overdue_state, TaskFailures).failing_since == {}


def test_os_updates_are_not_overdue_before_first_maintenance_window_ends(world):
    set_patch_window(world)
    run_periods(world, 2)
    for seconds, is_reported in ((7 * DAY + PATCH_WINDOW_SECONDS, False), (8 * DAY, True)):
        backdate_failures(world, seconds)
        run_periods(world, 2)
        assert bool(world.read_status()["overdue"]["updates"]) == is_reported


@pytest.mark.parametrize("name", RECURRING_TASKS)
def test_downtime_and_clock_steps_do_not_make_tasks_overdue(world, name):
    FAILURES[name][0](world)
    for days in (0, 30, 400, -400):
        agent_clock().ahead_seconds += days * DAY
        run_periods(world, 2)
        assert not any(world.read_status()["overdue"].values()), days


def test_active_node_notifies_webhook_once_about_overdue_tasks_of_peers(world):
    configure_webhook(world)
    run_periods(world, 2)
    for peer in world.peers:
        world.set_peer_voting(
            peer, overdue_tasks=("messages", "updates") if peer == "node3" else ()
        )
    run_periods(world, 3)
    (message,) = list_messages(world)[1:]
    assert_names(message, OVERDUE_TASK_DESCRIPTIONS["updates"], "node3")
    assert "node2" not in message


@pytest.mark.parametrize(
    ("last", "now", "since"),
    [
        ((0, {}), 10 * DAY, 10 * DAY),  # The failure begins.
        ((9 * DAY, {"x": 8 * DAY}), 9 * DAY + 60, 8 * DAY),
        ((9 * DAY, {"x": 8 * DAY}), 39 * DAY, 38 * DAY),  # The node was off for a month.
        ((399 * DAY, {"x": 398 * DAY}), 9 * DAY, 8 * DAY),  # The clock was a year ahead.
        ((9 * DAY, {"x": 99 * DAY}), 9 * DAY + 60, 9 * DAY + 60),  # The start lies in the future.
    ],
)
def test_failure_duration_of_recurring_task_excludes_node_downtime(last, now, since):
    assert update_task_failures(TaskFailures(*last), ["x"], now) == (
        now,
        {"x": since},
    )
    assert update_task_failures(TaskFailures(*last), [], now) == (now, {})


def test_recorded_failures_of_recurring_tasks_survive_reboot(world):
    break_release_site(world)
    run_periods(world, 2)
    saved = world.paths.overdue_state.read_text()
    run_periods(world, 2)
    assert world.paths.overdue_state.read_text() == saved
    (world.paths.runtime_dir / "overdue.json").unlink()
    run_periods(world, 2)
    assert (
        json.loads((world.paths.runtime_dir / "overdue.json").read_text())[1]
        == json.loads(saved)[1]
    )
    world.advance_clock(3600)
    run_periods(world)
    assert world.paths.overdue_state.read_text() != saved


@pytest.mark.parametrize("codename", ["jammy", "noble", "resolute", "bookworm", "trixie"])
def test_every_supported_os_version_has_end_of_life_date(world, codename):
    (world.root / "etc/os-release").write_text(f"VERSION_CODENAME={codename}\n")
    world.advance_clock(1_950_000_000 - agent_clock().time())  # This is in October 2031.
    assert is_os_unsupported(SimpleNamespace(paths=world.paths))
