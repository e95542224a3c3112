"""Test that the commands name this computer's memory as the cause when the lab is full."""

import errno
import os
from contextlib import nullcontext
from itertools import repeat
from types import SimpleNamespace

import pytest

from agent.util.disk_usage import list_shared_disk_warnings
from agent.util.json_codec import to_json
from deploy import CommandError
from deploy.lab import LAB_STATE_DIR
from deploy.operations.change.rollout_progress import RolloutMonitor
from deploy.operations.lab import memory_limit
from deploy.status.explaining.lab_memory import (
    MEMORY_MESSAGE,
    explain_failed_lab_start,
    explain_failed_lab_writes,
)
from tests.deploy.support import fake_nodes, lab_rollouts
from tests.deploy.support.fake_nodes import NODES
from tests.deploy.support.lab_rollouts import make_failed_view, make_view
from tests.deploy.test_status_screen import fail_units, read_headline, read_status
from tests.support.messages import raises_naming

cluster = fake_nodes.cluster
lab_up = lab_rollouts.lab_up

MIB = 1 << 20
RELEASE = SimpleNamespace(application=SimpleNamespace(version="v2"), generation=2)


@pytest.fixture
def set_free_space(monkeypatch):
    """Return a function that makes the kernel report a lab with this much free space."""
    real_statvfs = os.statvfs

    def set_space(free_mib, *, total_mib=2000, free_inodes=900):
        fields = (MIB, MIB, total_mib, free_mib, free_mib, 1000, free_inodes, free_inodes, 0, 255)
        stats = os.statvfs_result(fields)
        monkeypatch.setattr(
            os, "statvfs", lambda path: stats if path == LAB_STATE_DIR else real_statvfs(path)
        )

    return set_space


def report_disk_usage(cluster, percent):
    warnings = [to_json(warning) for warning in list_shared_disk_warnings(percent)]
    cluster.set_status("node1", "active", warnings=warnings)


@pytest.mark.parametrize("space", [{"free_mib": 0}, {"free_mib": 1000, "free_inodes": 0}])
def test_status_of_full_lab_blames_memory_and_not_the_disk(cluster, set_free_space, space):
    set_free_space(**space)
    report_disk_usage(cluster, 100)
    assert MEMORY_MESSAGE in read_headline(cluster)
    assert MEMORY_MESSAGE in cluster.fetch_view()["sentence"]
    assert "disk" not in read_status(cluster)
    assert cluster.run_status().exit_code == 0


def test_nearly_full_lab_that_serves_gets_only_a_warning(cluster, set_free_space):
    set_free_space(600, total_mib=8000)
    report_disk_usage(cluster, 92)
    assert MEMORY_MESSAGE not in read_headline(cluster)
    assert MEMORY_MESSAGE in read_status(cluster)
    assert "disk" not in read_status(cluster)


def test_failed_service_is_blamed_on_memory_after_it_has_freed_some(cluster, set_free_space):
    set_free_space(95, total_mib=790)
    for name in NODES:
        cluster.set_status(name, "passive", **fail_units("mariadb.service"))
    assert MEMORY_MESSAGE in read_headline(cluster)
    assert "mariadb.service" in read_headline(cluster)


def test_agents_that_cannot_write_their_status_are_blamed_on_memory(cluster, set_free_space):
    set_free_space(0)
    for name in NODES:
        cluster.set_status(name, "passive", age_seconds=300)
    assert MEMORY_MESSAGE in read_headline(cluster)


@pytest.mark.parametrize(("free_mib", "stats"), [(700, {}), (0, {"load_balancer_stats": None})])
def test_full_disk_is_not_blamed_on_a_roomy_or_unrelated_lab(
    cluster, set_free_space, free_mib, stats
):
    set_free_space(free_mib)
    cluster.set_endpoints(**stats)
    report_disk_usage(cluster, 100)
    assert "shared disk is full" in read_headline(cluster)
    assert MEMORY_MESSAGE not in read_status(cluster)


def test_lab_up_stops_waiting_when_the_lab_is_full(set_free_space, lab_up):
    set_free_space(0)
    assert lab_up(repeat(make_view("nobody"), 10), "v2")[:2] == (False, 0)


@pytest.mark.parametrize(("free_mib", "is_blamed"), [(200, True), (700, False)])
def test_failed_lab_up_blames_either_memory_or_the_files(
    set_free_space, lab_up, free_mib, is_blamed
):
    set_free_space(free_mib)
    text = lab_up([make_failed_view("v2")], "v2").output
    assert (MEMORY_MESSAGE in text) == is_blamed
    assert ("logs node2" in text) != is_blamed


def test_publish_stops_waiting_only_if_the_full_lab_is_its_cluster(set_free_space, tmp_path):
    set_free_space(0)
    view = make_view(application="v1", age_seconds=1)
    to_lab, to_other = (
        RolloutMonitor(SimpleNamespace(echo=print, state_dir=path)).build_request()
        for path in (LAB_STATE_DIR, tmp_path)
    )
    assert to_lab.should_stop_waiting(view, RELEASE)
    assert not to_other.should_stop_waiting(view, RELEASE)
    assert to_other.explain_failure(view, RELEASE) is None
    set_free_space(1000)  # The failed write has freed its space.
    assert MEMORY_MESSAGE in to_lab.explain_failure(view, RELEASE)


@pytest.mark.parametrize(
    ("path", "raised"), [(LAB_STATE_DIR / "site/file", CommandError), ("/srv/file", OSError)]
)
def test_failed_write_is_blamed_on_memory_only_inside_the_lab(path, raised):
    with pytest.raises(raised) as caught, explain_failed_lab_writes():
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC), str(path))
    assert (MEMORY_MESSAGE in str(caught.value)) == (raised is CommandError)


def test_failed_boot_of_full_lab_is_blamed_on_memory(set_free_space):
    set_free_space(0)
    with pytest.raises(CommandError, match=MEMORY_MESSAGE), explain_failed_lab_start():
        raise CommandError("node1 did not finish booting.")


@pytest.mark.parametrize(("size_mib", "free_mib", "fits"), [(20, 230, 1), (20, 210, 0), (1, 0, 1)])
def test_large_build_is_refused_before_it_fills_a_new_lab(
    set_free_space, monkeypatch, size_mib, free_mib, fits
):
    """Each of the three nodes needs three copies, and the command needs two."""
    monkeypatch.setattr(
        memory_limit, "load_cached_release", lambda _: None
    )  # A lab may be running.
    set_free_space(free_mib)
    with nullcontext() if fits else raises_naming(CommandError, MEMORY_MESSAGE, "220 MB"):
        memory_limit.validate_lab_has_room({"app.jar": bytes(size_mib * MIB)}, 3)


def test_failed_service_in_a_small_lab_with_room_keeps_its_remedy(cluster, set_free_space):
    set_free_space(240, total_mib=390)
    for name in NODES:
        cluster.set_status(name, "passive", **fail_units("mariadb.service"))
    assert MEMORY_MESSAGE not in read_status(cluster)
    assert "active-passive logs" in read_status(cluster)


def test_rollout_outside_the_lab_works_without_statvfs_as_on_windows(tmp_path, monkeypatch):
    monkeypatch.delattr(os, "statvfs")
    monitor = RolloutMonitor(SimpleNamespace(echo=print, state_dir=tmp_path))
    view = SimpleNamespace(nodes=(), active_node=None)
    assert not monitor.has_failed(view, RELEASE)
    assert monitor.explain_failure(view, RELEASE) is None
