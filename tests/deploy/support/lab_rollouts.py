"""Play views of a cluster to the wait of `lab up`, with one poll per simulated second."""

from types import SimpleNamespace
from typing import NamedTuple

import pytest

from agent.reporting.node_status import ReleaseStatus
from deploy.lab.lab_record import Lab, build_lab_plan
from deploy.operations.change import apply_release, failed_version, rollout_progress
from deploy.operations.lab import rollout, up_and_down
from deploy.status.judging.cluster_view import ClusterView
from deploy.status.reading.node_view import NodeView

GENERATION = 2


class Result(NamedTuple):
    has_succeeded: bool
    seconds: int
    output: str


def make_view(verdict="served", **fields):
    """Return a view of two nodes that have the latest release, and report the same fields."""
    release = ReleaseStatus(GENERATION, GENERATION, [], "build", True)
    fields = {"age_seconds": 0, "reachable": [], "release": release} | fields
    nodes = tuple(
        NodeView(name, "1", "", "", "passive", "", **fields) for name in ("node1", "node2")
    )
    return ClusterView(verdict, "The summary.", "node1", (), None, "", nodes)


def make_failed_view(version):
    reason = {"code": "application_failed", "node": "node2", "version": version}
    message = f"{version} failed on node2: shop.service failed"
    unfit = {"code": "application_failed", "unit": "shop.service"}
    codes = {"application_due": reason, "unfit": unfit}
    return make_view(application="v1", rollout_message=message, codes=codes)


@pytest.fixture
def lab_up(monkeypatch, capsys):
    """Return a function that waits for a version as `lab up` does, and returns its `Result`."""

    def run(views, version="v1", release=None):
        views = list(views)
        clock = SimpleNamespace(seconds=0, monotonic=lambda: clock.seconds)
        release = release or SimpleNamespace(
            generation=GENERATION,
            application=SimpleNamespace(version=version),
            settings=SimpleNamespace(period_seconds=60, by_name={}),
            preferred=True,  # No failback is due.
        )

        def poll(*_):
            for clock.seconds, view in enumerate(views):
                yield view

        with monkeypatch.context() as patch:
            for module in (apply_release, failed_version, rollout_progress, rollout):
                patch.setattr(module, "time", clock)
            patch.setattr(apply_release, "load_cluster_endpoints", lambda _: None)
            patch.setattr(apply_release, "fetch_cluster_view", lambda _: views[0])
            patch.setattr(apply_release, "poll_cluster_views", poll)
            patch.setattr(up_and_down, "load_cached_release", lambda _: release)
            lab = Lab(build_lab_plan(()), setup={"setup.sh": b""})
            has_succeeded = up_and_down.wait_for_version(lab)
        return Result(has_succeeded, clock.seconds, capsys.readouterr().out)

    return run
