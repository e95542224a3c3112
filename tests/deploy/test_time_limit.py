"""Test the limit that ends a test that hangs."""

import subprocess
import threading

import pytest

from tests.support.time_limit import HangError, Sample, compute_used_seconds, limit_time

pytestmark = pytest.mark.time_limit(None)  # The process has only one timer.


def spin():
    while True:
        pass


@pytest.mark.parametrize(
    "hang",
    [
        spin,
        lambda: threading.Event().wait(),
        lambda: subprocess.run(["sleep", "600"], check=False),
        lambda: subprocess.run(["sh", "-c", "while :; do :; done"], check=False),
    ],
    ids=["computes", "sleeps", "child sleeps", "child computes"],
)
def test_hanging_block_is_ended(hang):
    with pytest.raises(HangError), limit_time(0.02, tick_seconds=0.03):
        hang()


@pytest.mark.parametrize(
    "after",
    [
        Sample(at_seconds=10, cpu_seconds=1, queued_seconds=9, is_other_thread_busy=False),
        Sample(at_seconds=10, cpu_seconds=1, queued_seconds=0, is_other_thread_busy=True),
    ],
    ids=["the test waits", "a child waits"],
)
def test_waiting_for_a_processor_does_not_count(after):
    assert compute_used_seconds(Sample(0, 0, 0, False), after) == 1
