"""Debian's packages, made highly available by a `[service]` table alone."""

import time

import pytest

from deploy.cluster.settings import load_settings
from tests.lab.support.cluster import list_test_suites
from tests.lab.support.marks import with_no_lab
from tests.lab.support.service_lab import SERVICE_IN_CI, copy_service, list_services

MAX_CONFIG_LINES = 12
FREEZE_SERVERS_SCRIPT = """
find /sys/fs/cgroup/active.slice -name cgroup.procs ! -path '*/service-check.service/*' |
    xargs cat | xargs kill -STOP
"""


def list_cases():
    """Return each service on the newest distribution, and one on the oldest for CI.

    test_twin.py has the other services on the oldest distribution.
    """
    suites = list_test_suites()
    cases = [(SERVICE_IN_CI, suites[0])]
    for name in list_services():
        if (name, suites[-1]) != cases[0]:
            cases.append(pytest.param(name, suites[-1], marks=pytest.mark.long))
    return cases


@with_no_lab
@pytest.mark.parametrize(("name", "suite"), list_cases())
def test_service_keeps_its_data_through_crash_planned_move_and_hang(tmp_path, name, suite):
    lab = copy_service(name, tmp_path, suite)
    assert len(lab.config.read_text().splitlines()) <= MAX_CONFIG_LINES
    with lab.run():
        lab.store("node1", "first")
        lab.power_off("node1")
        successor = lab.wait_until_active("node2", "node3")
        assert lab.load(successor) == {"first"}

        lab.store(successor, "second")
        lab.power_on("node1")
        lab.fail_back()
        assert lab.load("node1") == {"first", "second"}

        if not load_settings(lab.config, {}).service.check:
            return
        lab.shell("node1", "sh", "-ec", FREEZE_SERVERS_SCRIPT)
        frozen_at = time.monotonic()
        successor = lab.wait_until_active("node2", "node3")
        hang_seconds = time.monotonic() - frozen_at
        print(f"{name} on {suite}: {successor} was active {hang_seconds:.0f} s after the hang.")
        assert lab.load(successor) == {"first", "second"}
