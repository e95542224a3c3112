"""Check the manual's statements about VM pauses by simulating the agent."""

import re

import pytest

from deploy.cluster.settings import Settings
from tests.docs.support.documents import read_document
from tests.protocol.support.clusters import seeds
from tests.protocol.support.pauses import PAUSED, simulate_pause


def find_seconds(phrase, name):
    """Return each number of seconds that follows a phrase in a document."""
    return map(int, re.findall(rf"{phrase}\s([0-9]+) seconds", read_document(name)))


@pytest.mark.slow
@seeds(2, 40)
def test_vm_pause_limits_in_readme_match_simulation(seed):
    """The README gives the guaranteed limit, and the measurements give the observed ones."""
    (guaranteed_seconds,) = find_seconds("more than", "README.md")
    observed_seconds, unsafe_seconds = find_seconds("After a pause of", "docs/measurements.md")
    assert guaranteed_seconds == Settings.pause_seconds
    assert guaranteed_seconds == PAUSED.pause_seconds
    assert simulate_pause(PAUSED, observed_seconds, None, seed) == 0
    assert simulate_pause(PAUSED, unsafe_seconds, None, seed) > 0
