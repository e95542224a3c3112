"""The protocol, model-checked: it holds for three nodes, and each of its rules is needed."""

import shutil
from dataclasses import replace

import pytest

from tests.protocol.model.check import HOLDS, INCOMPLETE, REFUTED, SHORT, TOOLS, check, judged

MISSING = [tool for tool in TOOLS if shutil.which(tool) is None]
needs_spin = pytest.mark.skipif(bool(MISSING), reason=f"not installed: {', '.join(MISSING)}")

LONG = pytest.mark.long
PROTOCOL, *BROKEN = SHORT


@needs_spin
@pytest.mark.parametrize(
    ("more", "states"),
    [(("SHORTEST_PROMISES",), 600_000), pytest.param((), 2_000_000, marks=LONG)],
    ids=["shortest promises", "all promises"],
)
def test_no_order_of_steps_makes_two_of_three_nodes_active(more, states):
    outcome = check(replace(PROTOCOL, macros=(*PROTOCOL.macros, *more)))
    assert outcome.verdict == HOLDS
    assert outcome.states > states  # far fewer: the model lost steps, not the protocol errors


@needs_spin
@pytest.mark.parametrize(
    "variant",
    [
        pytest.param(each, id=each.name, marks=LONG if "WITNESS" in each.macros else ())
        for each in BROKEN
    ],
)
def test_spin_refutes(variant):
    assert check(variant).verdict == REFUTED


@LONG
@needs_spin
@pytest.mark.parametrize(
    "lacks", [{"depth": 12}, {"memory_mb": 300}, {"limit_seconds": 1}], ids=str
)
def test_a_search_that_lacks_something_proves_nothing(lacks):
    assert check(replace(PROTOCOL, **lacks)).verdict.startswith(INCOMPLETE)


@pytest.mark.parametrize(
    "output",
    [
        "pan:1: invalid end state (at depth 7)\nFull statespace search for:\n errors: 1",
        "error: max search depth too small\nFull statespace search for:\n errors: 0",
        "pan: reached -DMEMLIM bound\nFull statespace search for:\n errors: 0",
    ],
)
def test_what_spin_says_of_an_incomplete_search_neither_proves_nor_refutes(output):
    assert judged(output).startswith(INCOMPLETE)
