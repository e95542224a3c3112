"""Model-check the protocol: it is safe for three nodes, and each of its rules is necessary."""

import shutil
from dataclasses import replace

import pytest

from tests.protocol.model.check import (
    HOLDS,
    INCOMPLETE,
    REFUTED,
    SHORT,
    TOOLS,
    check,
    classify_output,
)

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
def test_model_never_has_two_active_nodes(more, states):
    outcome = check(replace(PROTOCOL, macros=(*PROTOCOL.macros, *more)))
    assert outcome.verdict == HOLDS
    # Far fewer states would mean that the model has lost transitions.
    assert outcome.states > states


@needs_spin
@pytest.mark.parametrize(
    "variant",
    [
        pytest.param(each, id=each.name, marks=LONG if "WITNESS" in each.macros else ())
        for each in BROKEN
    ],
)
def test_model_checker_finds_bug_injected_into_model(variant):
    assert check(variant).verdict == REFUTED


@LONG
@needs_spin
@pytest.mark.parametrize(
    "lacks", [{"depth": 12}, {"memory_mb": 300}, {"limit_seconds": 1}], ids=str
)
def test_resource_limited_model_check_is_reported_incomplete(lacks):
    assert check(replace(PROTOCOL, **lacks)).verdict.startswith(INCOMPLETE)


@pytest.mark.parametrize(
    "output",
    [
        "pan:1: invalid end state (at depth 7)\nFull statespace search for:\n errors: 1",
        "error: max search depth too small\nFull statespace search for:\n errors: 0",
        "pan: reached -DMEMLIM bound\nFull statespace search for:\n errors: 0",
    ],
)
def test_truncated_spin_search_is_classified_incomplete(output):
    assert classify_output(output).startswith(INCOMPLETE)
