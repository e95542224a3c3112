"""README's limit about pauses, with the agent's own code in the simulation."""

import re

from deploy.cluster.settings import Settings
from tests.docs.examples import DOCUMENTS
from tests.protocol.support.clusters import seeds
from tests.protocol.support.pauses import PAUSED, simulate_pause

README = (DOCUMENTS.parent / "README.md").read_text(encoding="utf-8")


@seeds(2, 40)
def test_two_nodes_answer_only_after_pauses_of_more_than_readme_says(seed):
    excluded, seen = map(int, re.findall(r"more than ([0-9]+) seconds", README))
    assert excluded == Settings.pause_seconds == PAUSED.pause_seconds
    assert simulate_pause(PAUSED, seen, None, seed) == 0
    assert simulate_pause(PAUSED, seen + 4, None, seed) > 0
