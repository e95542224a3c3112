"""Faults of real nodes, one after the other, with a client that watches from the first to the last.

A service runs with the role: it takes 3 s to start and 4 s to stop. node2 has one more, which
ignores SIGTERM.
"""

import json
import time
from itertools import groupby
from pathlib import Path

import pytest

from deploy.lab import demo
from tests.conftest import select_cases_for_run
from tests.lab.days import deploy_web_site, frozen_disk, give_disk, reload_systemd, upgrade
from tests.lab.experiments.roles import make_slow, settle
from tests.lab.support.cluster import lab, verb
from tests.lab.test_lab import same
from tests.lab.writes import overlaps, tenures

pytestmark = pytest.mark.lab


def writers(cluster, since):
    """Whose writes were taken since then, one node after the other."""
    return [name for name, _ in groupby(name for name, _ in tenures(cluster.writes(since)))]


def run_of(cluster):
    """The process of node1's run; "0" between two."""
    shown = cluster.shell("node1", "systemctl", "show", "--property=MainPID", "loader.service")
    return shown.strip().removeprefix("MainPID=")


def is_started_anew(cluster, before):
    cluster.wait("another run", lambda: run_of(cluster) not in ("0", before))


def the_active_node_crashes_and_comes_back(cluster):
    cluster.off("node1")
    cluster.settles_on("node2")
    cluster.on("node1")


def it_reaches_no_peer_though_they_reach_it_and_then_its_agent_hangs(cluster):
    for peer in ("node2", "node3"):
        lab("cut", "node1", peer, "--one-way")
    cluster.settles_on("node2")
    cluster.hang("node1")
    lab("heal")
    cluster.settles_on("node2")
    cluster.thaw("node1")


def a_killed_run_is_started_anew_at_once_and_costs_nothing(cluster):
    cluster.wait_until(3, 11)
    killed, began = run_of(cluster), time.time()
    cluster.shell("node1", "systemctl", "kill", "--signal=KILL", "loader.service")
    is_started_anew(cluster, killed)
    cluster.wait("three looks later", lambda: cluster.has_looked_since(began + 8, cluster.nodes))


def a_service_that_fails_moves_the_role_and_status_says_why(cluster):
    cluster.shell("node1", "systemctl", "kill", "--signal=KILL", demo.DEMO_UNIT_NAME)
    cluster.settles_on("node2")
    assert f"node1: its service failed: {demo.DEMO_UNIT_NAME}" in verb("status")
    cluster.shell("node1", "systemctl", "reset-failed", demo.DEMO_UNIT_NAME)


def a_service_is_restarted_where_the_role_is_and_starts_nowhere_else(cluster):
    cluster.shell("node1", "systemctl", "restart", demo.DEMO_UNIT_NAME)
    for unit in (demo.DEMO_UNIT_NAME, "active.target"):
        cluster.shell("node3", "systemctl", "start", unit)
    state = ("systemctl", "show", "--property=ActiveState", "--value", demo.DEMO_UNIT_NAME)
    assert cluster.shell("node3", *state) == "inactive\n"


def one_that_was_forced_to_start_there_is_stopped(cluster):
    cluster.shell("node3", "touch", "/run/bootstrap/starts")
    cluster.shell("node3", "systemctl", "start", "--no-block", demo.DEMO_UNIT_NAME)
    state = (
        "systemctl",
        "show",
        "--property=ActiveState",
        "--value",
        demo.DEMO_UNIT_NAME,
        "active.target",
    )
    cluster.wait("gone", lambda: set(cluster.shell("node3", *state).split()) == {"inactive"})


def every_service_but_the_keeper_is_restarted_after_an_upgrade(cluster):
    upgrade(cluster, "node1")


def a_web_site_is_deployed_to_the_folder_that_is_shared_with_it(cluster):
    deploy_web_site(cluster, "node1")


def systemd_reads_its_units_for_three_seconds(cluster):
    cluster.wait_until(3, 11)  # at a tick it would begin the next run late, which may cost the role
    reload_systemd(cluster, "node1")


def a_backup_freezes_the_disk_of_the_active_node(cluster):
    with frozen_disk(cluster, "node1"):
        cluster.wait("node2 active", lambda: cluster.active() == {"node2"})
    cluster.settles_on("node1")


def a_node_that_is_told_to_stop_hands_over_first(cluster):
    cluster.wait_until(3, 11)
    assert cluster.shell("node1", "systemctl", "list-jobs") == "No jobs running.\n"
    cluster.shell("node1", "systemctl", "--no-block", "poweroff")
    cluster.settles_on("node2")
    cluster.wait("off", lambda: cluster.sampler.latest("node1").status is None)
    assert "node1 leaves the role to others: it is leaving" in cluster.log("node1")
    cluster.on("node1")


MOVES = "the role moves, and comes back"
STAYS = "the role stays"
SLOW = 3
"""From this pace on an agent may be too late for its lease."""
STORY = {
    the_active_node_crashes_and_comes_back: MOVES,
    it_reaches_no_peer_though_they_reach_it_and_then_its_agent_hangs: MOVES,
    a_killed_run_is_started_anew_at_once_and_costs_nothing: STAYS,
    a_service_that_fails_moves_the_role_and_status_says_why: MOVES,
    a_service_is_restarted_where_the_role_is_and_starts_nowhere_else: STAYS,
    one_that_was_forced_to_start_there_is_stopped: STAYS,
    every_service_but_the_keeper_is_restarted_after_an_upgrade: STAYS,
    a_web_site_is_deployed_to_the_folder_that_is_shared_with_it: STAYS,
    systemd_reads_its_units_for_three_seconds: STAYS,
    a_backup_freezes_the_disk_of_the_active_node: MOVES,
    a_node_that_is_told_to_stop_hands_over_first: MOVES,
}


@pytest.mark.parametrize(
    "machine", [same((3, 20, 2, 5, (), True))], indirect=True, ids=["3 nodes with a service"]
)
def test_the_role_and_its_service_go_through_all_of_it(story, request):
    cluster = story.cluster
    for name in cluster.nodes:
        assert cluster.shell(name, "systemctl", "is-system-running") == "running\n"
    make_slow(cluster, stubborn="node2")
    chapters = dict(select_cases_for_run(request.config, [*STORY.items()]))
    if Path("/dev/loop-control").exists():
        give_disk(cluster, "node1")
    else:
        chapters.pop(a_backup_freezes_the_disk_of_the_active_node, None)
    settle(cluster)
    since = time.time()
    for fault, outcome in chapters.items():
        with story.tells(fault.__name__.replace("_", " ")) as began:
            fault(cluster)
            settle(cluster)
            seen = writers(cluster, began)
            assert seen[-1] == "node1"
            if outcome == MOVES or cluster.pace < SLOW:
                assert (len({*seen}) > 1) == (outcome == MOVES), seen
            assert cluster.gap_seconds(began) < cluster.failover_seconds
            if outcome == STAYS:
                cluster.assert_served(began)
    assert overlaps(cluster.writes(since)) == []
    moves = json.loads(verb("history", "--json", "--since", f"{time.time() - since:.0f}s"))["moves"]
    # It also has those whose service never got ready, so that no client saw them.
    assert len(moves) >= len(cluster.roles(since - 1)) - 1
