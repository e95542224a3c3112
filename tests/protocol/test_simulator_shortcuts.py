"""Test that the simulator's faster copy of a record behaves like the one that nodes use."""

import dataclasses

import pytest

from agent.protocol.state import ElectionState
from tests.protocol.simulator.agents import replace_fields

pytestmark = pytest.mark.quick


def test_copy_equals_that_of_the_standard_library_and_spares_the_original():
    state = ElectionState(incarnation_id="a1", holdoff_ends_at=0, term=4)
    assert replace_fields(state, term=5) == dataclasses.replace(state, term=5)
    assert state.term == 4


def test_misspelled_field_is_refused():
    with pytest.raises(TypeError, match="turm"):
        replace_fields(ElectionState(incarnation_id="a1", holdoff_ends_at=0), turm=5)


def test_record_still_validates_itself():
    @dataclasses.dataclass
    class Lease:
        seconds: int

        def __post_init__(self):
            assert self.seconds > 0

    with pytest.raises(AssertionError):
        replace_fields(Lease(1), seconds=0)
