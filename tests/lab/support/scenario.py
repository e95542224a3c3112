"""Run several steps on one lab, and report all their failures at the end."""

import time
from contextlib import contextmanager
from subprocess import SubprocessError

from deploy import CommandError


class Scenario:
    """A sequence of named steps. After a failed step the lab is reset, and the next step runs."""

    def __init__(self, cluster):
        self.cluster = cluster
        self.failures = []

    @contextmanager
    def step(self, name):
        """Run the block as a named step, and yield its start time."""
        started_at = time.time()
        try:
            yield started_at
        except (AssertionError, CommandError, SubprocessError) as error:
            self.failures.append(f"{name}: {error}")
            self.cluster.reset()
        print(f"{time.time() - started_at:6.1f} s: {name}", flush=True)

    def assert_all_passed(self):
        assert not self.failures, "\n\n".join(self.failures)
