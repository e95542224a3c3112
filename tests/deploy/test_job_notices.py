"""Commands that move the active role name the job that delays the move."""

import re

import pytest

from deploy.operations.change import apply_release
from tests.deploy.support import fake_cluster
from tests.support.messages import assert_names, names

cluster = fake_cluster.cluster


@pytest.fixture
def busy_cluster(cluster, monkeypatch):
    """Return a cluster whose node1 stays active and runs a job."""
    monkeypatch.setattr(apply_release, "APPLY_TIMEOUT_PERIODS", 0)
    monkeypatch.setattr(apply_release, "APPLY_SLACK_SECONDS", 1)
    cluster.forced_active = "node1"
    cluster.extra_status = lambda name: {"jobs": ["nightly.service"]} if name == "node1" else {}
    return cluster


@pytest.mark.slow
@pytest.mark.parametrize(
    ("args", "code"),
    [(["switchover", "--to", "node2"], 1), (["drain", "node1"], 1), (["patch"], 0)],
)
def test_handover_commands_warn_about_running_scheduled_job(busy_cluster, args, code):
    output = busy_cluster.run_checked(*args, code=code)
    # The notice precedes the lines that time each node's progress.
    assert output.index("nightly.service") < re.search(r"\d s  node\d", output).start()
    notice = next(line for line in output.splitlines() if "nightly.service" in line)
    assert_names(notice, "node1")
    assert names(notice, "`--for 2h`") == (args[0] == "switchover")


@pytest.mark.parametrize("args", [["drain", "node2"], ["switchover", "--to", "node1"]])
def test_command_that_causes_no_handover_does_not_mention_running_timer_job(busy_cluster, args):
    assert "nightly.service" not in busy_cluster.run_checked(*args)
