"""What should happen again and again: whoever stops it is named in time, with the remedy."""

import json
import time
from types import SimpleNamespace

import pytest
from rich.console import Console

from deploy.display.status import render_status
from deploy.status.cluster_view import ClusterView
from deploy.status.fetch import FetchResult
from deploy.status.node_view import build_node_view
from tests.agent.support import loader
from tests.agent.test_metrics import shown
from tests.agent.test_notify import has_a_hook, messages, runs
from tests.support.http_server import NOT_FOUND

DAY = 86_400


def has_patch_days(world, **changes):
    release = world.release(**changes)
    release["settings"]["patch_window"] = "Sun 02:00"
    world.goes_by(release)


def loses_its_web_site(world):
    has_a_hook(world)
    world.site("release.json", NOT_FOUND)
    world.paths.last_release_check.unlink()  # the last answer was long ago


def has_a_web_hook_that_was_revoked(world):
    has_a_hook(world, NOT_FOUND)


def has_updates_that_wait(world):
    has_patch_days(world)
    (world.paths.config_dir / "patched").write_text(f"{int(loader.time.time()) - DAY} waits\n")


def keeps_packages_back(world):
    has_patch_days(world)
    (world.paths.config_dir / "patched").write_text(f"{int(loader.time.time())} done\n")
    (world.paths.config_dir / "kept_back").touch()


def has_an_old_system(world):
    (world.root / "etc/os-release").write_text('NAME="x"\nVERSION_CODENAME=jammy\n')
    loader.time.ahead_seconds += 2 * 365 * DAY


def has_ubuntu_pro(world):
    file = world.root / loader.UBUNTU_PRO_ATTACHMENT_PATH
    file.parent.mkdir(parents=True)
    file.touch()


def goes_without(world):
    world.goes_by(world.release())


STOPPED = {
    "orders": (
        loses_its_web_site,
        "`sudo grep Releases: /var/log",
        lambda world: world.settings(bootstrap_url=""),
    ),
    "messages": (has_a_web_hook_that_was_revoked, "publish another `notify`", goes_without),
    "updates": (
        has_updates_that_wait,
        "run `patch`",
        lambda world: has_patch_days(world, drained=["node1"]),
    ),
    "packages": (keeps_packages_back, "`sudo apt-get dist-upgrade`", goes_without),
    "support": (has_an_old_system, "upgrade one node after the other", has_ubuntu_pro),
}
"""What stops each clock, the remedy, and after what nobody expects it to go."""


def lasts(world, seconds):
    """What fails has failed for so long, in which the node was on."""
    file = world.paths.runtime_dir / "overdue.json"
    at, since = json.loads(file.read_text())
    file.write_text(json.dumps([at, dict.fromkeys(since, at - seconds)]))


def in_status(world):
    """What the operator reads under the table."""
    date = time.strftime("%a, %d %b %Y %H:%M:%S GMT", time.gmtime(loader.time.time()))
    status = FetchResult(200, date=date, body=world.paths.status.read_bytes())
    node = build_node_view(
        SimpleNamespace(name="node1", zone=1, private_ip="-", public_ip="-"),
        FetchResult(200),
        status,
    )
    view = ClusterView("served", "", "node1", (), "node1", "", (node,))
    console = Console(width=400)
    with console.capture() as said:
        console.print(render_status(view))
    return said.get().replace("\n  ", " ")


@pytest.mark.parametrize("name", loader.RECURRING_TASKS)
def test_what_has_not_happened_for_too_long_is_told_with_the_remedy_while_it_is_expected(
    world, name
):
    stop, remedy, ends = STOPPED[name]
    stop(world)
    runs(world, 2)
    days = loader.RECURRING_TASKS[name].grace_days
    lasts(world, days * DAY - 60)
    runs(world)
    assert (world.status()["overdue"][name], shown(world)[f"overdue {name}"]) == ("", 0)
    lasts(world, days * DAY)
    runs(world, 2)
    assert remedy in world.status()["overdue"][name]
    assert remedy in in_status(world)
    assert shown(world)[f"overdue {name}"] == 1
    assert world.shown_to("node2").overdue_tasks == (name,)
    ends(world)
    runs(world, 2)
    assert not world.status()["overdue"][name]


def test_a_new_cluster_is_silent_and_so_is_one_without_these_features(world):
    world.settings(bootstrap_url=world.web_site)  # which has no release yet
    runs(world, 2)
    assert json.loads((world.paths.runtime_dir / "overdue.json").read_text())[1] == {}
    assert not (world.paths.runtime_dir / "news.json").exists()


def test_a_new_cluster_has_time_until_its_first_patch_day_is_over(world):
    has_patch_days(world)
    runs(world, 2)
    for seconds, is_told in ((7 * DAY + loader.PATCH_WINDOW_SECONDS, False), (8 * DAY, True)):
        lasts(world, seconds)
        runs(world, 2)
        assert bool(world.status()["overdue"]["updates"]) == is_told


@pytest.mark.parametrize("name", loader.RECURRING_TASKS)
def test_a_month_in_which_the_node_was_off_does_not_count_nor_does_another_date(world, name):
    STOPPED[name][0](world)
    for days in (0, 30, 400, -400):
        loader.time.ahead_seconds += days * DAY
        runs(world, 2)
        assert not any(world.status()["overdue"].values()), days


def test_the_active_node_sends_one_message_for_all(world):
    has_a_hook(world)
    runs(world, 2)
    for peer in world.peers:
        world.votes(peer, overdue_tasks=("messages", "updates") if peer == "node3" else ())
    runs(world, 3)
    assert messages(world)[1:] == ["lab: Overdue on node3: updates. `status` says what to do."]


@pytest.mark.parametrize(
    ("last", "now", "since"),
    [
        ((0, {}), 10 * DAY, 10 * DAY),  # it begins
        ((9 * DAY, {"x": 8 * DAY}), 9 * DAY + 60, 8 * DAY),
        ((9 * DAY, {"x": 8 * DAY}), 39 * DAY, 38 * DAY),  # the node was off for a month
        ((399 * DAY, {"x": 398 * DAY}), 9 * DAY, 8 * DAY),  # its clock had been a year ahead
        ((9 * DAY, {"x": 99 * DAY}), 9 * DAY + 60, 9 * DAY + 60),  # a time in the future
    ],
)
def test_time_counts_in_which_the_node_was_on(last, now, since):
    assert loader.update_task_failures(loader.TaskFailures(*last), ["x"], now) == (
        now,
        {"x": since},
    )
    assert loader.update_task_failures(loader.TaskFailures(*last), [], now) == (now, {})


def test_a_node_that_restarts_goes_on_from_the_disk_which_is_written_once_an_hour(world):
    loses_its_web_site(world)
    runs(world, 2)
    saved = world.paths.overdue_state.read_text()
    runs(world, 2)
    assert world.paths.overdue_state.read_text() == saved
    (world.paths.runtime_dir / "overdue.json").unlink()
    runs(world, 2)
    assert (
        json.loads((world.paths.runtime_dir / "overdue.json").read_text())[1]
        == json.loads(saved)[1]
    )
    world.passes(3600)
    runs(world)
    assert world.paths.overdue_state.read_text() != saved
