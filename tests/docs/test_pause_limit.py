"""Check the README's statement about VM pauses by simulating the agent."""

import re

import pytest

from deploy.cluster.settings import Settings
from tests.docs.support.documents import read_document
from tests.protocol.support.clusters import seeds
from tests.protocol.support.pauses import PAUSED, simulate_pause


@pytest.mark.slow
@seeds(2, 40)
def test_vm_pause_limits_in_readme_match_simulation(seed):
    """The README gives two limits: the guaranteed one, and the one observed in simulations."""
    limits = re.findall(r"more than ([0-9]+) seconds", read_document("README.md"))
    guaranteed_seconds, observed_seconds = map(int, limits)
    assert guaranteed_seconds == Settings.pause_seconds
    assert guaranteed_seconds == PAUSED.pause_seconds
    assert simulate_pause(PAUSED, observed_seconds, None, seed) == 0
    assert simulate_pause(PAUSED, observed_seconds + 4, None, seed) > 0
