"""Check that no change lengthens an outage unnoticed. The rows are in outages.txt."""

from itertools import combinations, product

import pytest

from tests.protocol.outage_table import format_outage, read_outage_table
from tests.protocol.support.outage_scenarios import VALUES, measure_outage

OUTAGES = read_outage_table()
TOLERANCE_SECONDS = 5


@pytest.mark.parametrize("scenario", OUTAGES, ids=" | ".join)
def test_outage_is_no_longer_than_the_table_says(scenario):
    seconds = measure_outage(scenario)
    assert seconds <= OUTAGES[scenario] + TOLERANCE_SECONDS, (
        f"The outage is now {format_outage(seconds)} instead of {format_outage(OUTAGES[scenario])}."
        " If the change is worth that price, run `python -m tests.protocol.outage_table`."
    )


def test_table_has_every_pair_of_values():
    for first, second in combinations(range(len(VALUES)), 2):
        pairs = {(scenario[first], scenario[second]) for scenario in OUTAGES}
        assert pairs >= set(product(VALUES[first], VALUES[second]))
