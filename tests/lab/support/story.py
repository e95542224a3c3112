"""A row of faults on one lab, a sentence each; a client watches from the first to the last."""

import time
from contextlib import contextmanager
from subprocess import SubprocessError

from deploy import CommandError


class Story:
    """After a sentence that failed the lab is repaired, and the story goes on."""

    def __init__(self, cluster):
        self.cluster = cluster
        self.failures = []

    @contextmanager
    def tells(self, sentence):
        """Do what the sentence says, in the body; gives the moment when it began."""
        began = time.time()
        try:
            yield began
        except (AssertionError, CommandError, SubprocessError) as error:
            self.failures.append(f"{sentence}: {error}")
            self.cluster.begin_anew()
        print(f"{time.time() - began:6.1f} s: {sentence}", flush=True)

    def ends(self):
        """Assert that every sentence was true."""
        assert not self.failures, "\n\n".join(self.failures)
