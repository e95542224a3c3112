"""Wait for the warnings about jobs in a booted lab."""

import time

from tests.lab.support.disk_lab import SLOW_SECONDS


def list_job_warnings(lab):
    """Return the node, the code and the unit of every warning about a job."""
    return sorted(
        (name, warning["code"], warning["unit"])
        for name in lab.nodes
        for warning in lab.list_warnings(name)
        if warning["code"] in ("unit_failed", "job_interrupted", "job_missed")
    )


def wait_for_cycles(lab):
    """Wait until each node that is on has had the time to see a change and to pass it on."""
    names = [name for name in lab.nodes if lab.fetch_status(name)]
    moment = time.time() + 2 * lab.look_seconds
    lab.wait_for("two cycles", lambda: lab.has_cycled_since(moment, names))


def expect_failures(lab, node, *units):
    """Wait until only this node warns, and only of these units, and check that this lasts."""
    expected = [(node, "unit_failed", unit) for unit in units]
    lab.wait_for(str(expected), lambda: list_job_warnings(lab) == expected, SLOW_SECONDS)
    wait_for_cycles(lab)
    assert list_job_warnings(lab) == expected
