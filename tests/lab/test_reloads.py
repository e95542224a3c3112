"""A `daemon-reload` must neither fire nor postpone a timer of the cluster.

tests/agent/scripts/test_units.py checks the settings on which this depends.
"""

import time
from itertools import pairwise

import pytest

from tests.agent.support.agent_source import replace_once
from tests.lab.support.cluster import publish_agent, repeat_in_background
from tests.lab.support.marks import with_running_lab
from tests.lab.support.upgrades import AGENT, UPGRADE_TIMEOUT_SECONDS

NODE = "node3"  # This node installs an update first.
COUNT_RUNS = """
mkdir -p /run/systemd/system/guard.service.d
printf '[Service]\\nExecStartPost=sh -c "echo >> /run/guard.runs"\\n' \\
    > /run/systemd/system/guard.service.d/count.conf
printf '#!/bin/sh\\ncut -d " " -f 1 /proc/uptime >> /run/health.runs\\n' > /run/count
chmod +x /run/count
: > /run/guard.runs
mv /run/count /etc/bootstrap/health.d/count
trap 'rm -r /etc/bootstrap/health.d/count /run/systemd/system/guard.service.d /run/*.runs' EXIT
for _ in $(seq 20); do systemctl daemon-reload; sleep 1; done
wc -l < /run/guard.runs
cat /run/health.runs
"""


def assert_periodic_timers_ignore_reloads(cluster):
    guard_runs, *health_times = map(float, cluster.shell(NODE, "sh", "-ec", COUNT_RUNS).split())
    assert guard_runs <= 1
    assert len(health_times) >= 3
    assert min(b - a for a, b in pairwise(health_times)) >= 4.9


def assert_rollback_ignores_reloads(cluster):
    """The agent exits with 2, which is no crash, so only the end of the trial rolls it back."""
    exits = "import sys\nif not sys.argv[1:]:\n    sys.exit(2)\n\n\nclass ConfigError("
    publish_agent(replace_once(AGENT.decode(), "class ConfigError(", exits).encode())
    directory = cluster.get_root(NODE) / "etc/bootstrap"
    cluster.wait_for("the trial", (directory / "undo/ready").exists, UPGRADE_TIMEOUT_SECONDS)
    started_at = time.monotonic()
    trial_seconds = 5 * cluster.period_seconds
    with repeat_in_background(lambda: cluster.shell(NODE, "systemctl", "daemon-reload"), 2):
        cluster.wait_for("the rollback", (directory / "files.refused").exists, 2 * trial_seconds)
    assert time.monotonic() - started_at > trial_seconds - 5


@pytest.mark.long
@with_running_lab
def test_timers_keep_their_times_while_systemd_reloads(cluster):
    assert_periodic_timers_ignore_reloads(cluster)
    try:
        assert_rollback_ignores_reloads(cluster)
    finally:
        publish_agent(AGENT)
