"""The codec that converts records to and from JSON."""

import json
from collections.abc import Mapping
from dataclasses import dataclass, field
from enum import StrEnum
from typing import Annotated, Any, NamedTuple

import pytest

from agent.util.json_codec import (
    EMBEDDED,
    OMIT_IF_DEFAULT,
    UNKNOWN_KEYS,
    from_json,
    json_array,
    to_json,
)


class Color(StrEnum):
    RED = "red"
    NONE = ""


@json_array
class Point(NamedTuple):
    left: Annotated[int, "x"] = 0
    top: Annotated[int, "y"] = 0


class Shape(NamedTuple):
    name: Annotated[str, "title"]
    color: Annotated[Color, "fill"] = Color.NONE
    corners: Annotated[tuple[Point, ...], "points"] = ()
    extra: Annotated[Mapping[str, Any], UNKNOWN_KEYS] = {}


@dataclass
class Drawing:
    shapes: Annotated[dict[str, Shape], "items"] = field(default_factory=dict)


class Keyless(NamedTuple):
    count: int


def test_records_round_trip_with_their_declared_keys():
    drawing = Drawing({"a": Shape("line", Color.RED, (Point(1, 2), Point(3, 4)), {"new": 1})})
    text = (
        '{"items": {"a": {"title": "line", "fill": "red", "points": [[1, 2], [3, 4]], "new": 1}}}'
    )
    assert json.dumps(to_json(drawing)) == text
    decoded = from_json(Drawing, json.loads(text))
    assert decoded == drawing
    assert decoded.shapes["a"].color is Color.RED


def test_missing_json_key_is_an_error_unless_field_has_default():
    assert from_json(Drawing, {"other": 1}) == Drawing()
    with pytest.raises(KeyError, match="title"):
        from_json(Shape, {"name": "line"})


def test_sparse_json_output_omits_default_values():
    shape = Shape("line", corners=(Point(0, 2),))
    assert json.dumps(to_json(shape, sparse=True)) == '{"points": [[0, 2]], "title": "line"}'


def test_json_codec_rejects_field_that_declares_no_json_key():
    with pytest.raises(NotImplementedError, match=r"Keyless\.count"):
        to_json(Keyless(1))
    with pytest.raises(NotImplementedError, match=r"Keyless\.count"):
        from_json(Keyless, {"count": 1})


def test_two_fields_cannot_share_a_key():
    class Twice(NamedTuple):
        first: Annotated[int, "n"]
        second: Annotated[int, "n"]

    with pytest.raises(NotImplementedError, match=r"'n' .* Twice\.second"):
        to_json(Twice(1, 2))


def test_field_typed_enum_or_str_accepts_unknown_value():
    assert from_json(Color | str, "red") is Color.RED
    assert from_json(Color | str, "blue") == "blue"
    assert from_json(Color | None, None) is None


@pytest.mark.parametrize(
    ("annotation", "value"),
    [
        (Color, "blue"),
        (int, True),
        (int, -1),
        (float, 1e12),
        (tuple[str, ...], ["a", 1]),
        (tuple[str, ...], "ab"),
        (Drawing, []),
    ],
)
def test_json_decoder_rejects_values_that_do_not_match_declared_type(annotation, value):
    with pytest.raises(TypeError):
        from_json(annotation, value)


def test_optional_field_is_written_only_if_it_differs_from_its_default():
    class Label(NamedTuple):
        text: Annotated[str, "text"] = ""
        size: Annotated[int, "size", OMIT_IF_DEFAULT] = 0

    assert to_json(Label()) == {"text": ""}
    assert from_json(Label, to_json(Label(size=3))) == Label(size=3)


def test_embedded_record_is_written_flat_and_read_back():
    class Inner(NamedTuple):
        count: Annotated[int, "b"] = 0

    class Outer(NamedTuple):
        first: Annotated[int, "a"]
        inner: Annotated[Inner, EMBEDDED]
        last: Annotated[int, "c"]

    record = Outer(1, Inner(2), 3)
    assert list(to_json(record).items()) == [("a", 1), ("b", 2), ("c", 3)]
    assert from_json(Outer, to_json(record)) == record
    assert from_json(Outer, {"a": 1, "c": 3}).inner == Inner()
