"""Hypothesis strategies that damage a real sample of some input."""

import copy
import gc
import json

import pytest
from hypothesis import HealthCheck, Phase, settings
from hypothesis import strategies as st

DEEP = "deeply nested"
ODD_VALUES = (
    *(None, True, 0, -1, 600, 10**10, 10**11, 10**400, float("nan"), float("inf")),
    *("", "x", "é€", "\udce9", "a\0b", "[/x]", "\x1b[2J", "x" * 3000),
    *("0001-01-01T00:00:00Z", "9999-12-31T23:59:59-23:00", "2026-09-21T14:13:20"),
    *([], [1], ["x", "y"], {}, {"x": 1}, DEEP),
)
MISSING = object()


def seeded(examples):
    """Return the settings of a property test that tries the same examples in every run."""
    return settings(
        derandomize=True,
        phases=[Phase.generate],  # One odd value is as small as an example gets.
        database=None,
        deadline=None,
        max_examples=examples,
        suppress_health_check=list(HealthCheck),
    )


@pytest.fixture(autouse=True)
def postpone_garbage_collection():
    """Collect no garbage during a test, because a finalizer would fail near the recursion limit."""
    gc.disable()
    yield
    gc.enable()


def list_places(value, place=()):
    """Yield the keys and indexes that lead to each value inside a JSON document."""
    if isinstance(value, dict | list):
        for key in value if isinstance(value, dict) else range(len(value)):
            yield (*place, key)
            yield from list_places(value[key], (*place, key))


def replace_value(document, place, value):
    """Return a copy of a JSON document with one value replaced or removed."""
    document = copy.deepcopy(document)
    parent = document
    for key in place[:-1]:
        parent = parent[key]
    if value is MISSING:
        del parent[place[-1]]
    else:
        parent[place[-1]] = value
    return document


def mutate_document(document):
    """Return a strategy for a JSON document in which one value is odd or missing."""
    places = st.sampled_from([*list_places(document)])
    values = st.sampled_from([*ODD_VALUES, MISSING])
    return st.builds(replace_value, st.just(document), places, values)


def encode_document(document):
    """Return the bytes of a JSON document, with `DEEP` nested beyond Python's recursion limit."""
    return json.dumps(document).replace(json.dumps(DEEP), "[" * 2000 + "]" * 2000).encode()


@st.composite
def splice_bytes(draw, data):
    """Draw `data` with a few bytes replaced, or with its end cut off."""
    start = draw(st.integers(0, len(data)))
    end = start + draw(st.sampled_from([0, 1, 1, 8, len(data)]))
    odd = [b"\xe9", "é".encode(), b"\0" * 64, b"\r\n", b"\xef\xbb\xbf", b"-", b"9" * 5000]
    return data[:start] + draw(st.sampled_from(odd) | st.binary(max_size=2)) + data[end:]


def mutate(data):
    """Return a strategy for damaged versions of `data`, which follow any JSON structure."""
    strategies = [splice_bytes(data), st.binary(max_size=40) | st.just(b"[" * 3000)]
    try:
        document = json.loads(data)
    except ValueError:
        return st.one_of(strategies)
    if [*list_places(document)]:
        strategies += [mutate_document(document).map(encode_document) for _ in range(4)]
    return st.one_of(*strategies, st.sampled_from(ODD_VALUES).map(encode_document))
