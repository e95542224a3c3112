"""Convert records to and from JSON.

A record is a named tuple or a dataclass. Each field declares its JSON key, so that renaming the
field does not change a stored or wire format:

    class Heartbeat(NamedTuple):
        is_candidate: Annotated[bool, "asks"]

A field without a key is an error. Keys are written in the order of the fields. If the JSON
value has another type than the field, a `JsonConversion` follows the key.
"""

import contextlib
import dataclasses
import functools
import json
from collections.abc import Callable, Mapping
from enum import Enum
from pathlib import Path
from types import UnionType
from typing import Annotated, Any, NamedTuple, TypeVar, get_args, get_origin

from agent import ConfigError
from agent.util.files import read_optional_text
from agent.util.reason import Reason, format_reason, parse_reason

RecordClass = TypeVar("RecordClass", bound=type)

UNKNOWN_KEYS = "*"
"""Use this as the key of a field that collects all keys that no other field declares."""

EMBEDDED = "**"
"""Use this as the key of a field whose record is written flat, among the outer record's keys."""

OMIT_IF_DEFAULT = object()
"""Put this after the key of a field that is only written if it differs from its default."""

MAX_JSON_NUMBER = 1e12  # No clock reading or counter is this large.
JSON_SCALAR_TYPES = frozenset({type(None), bool, int, float, str})

_ARRAY_RECORDS: set[type] = set()


class JsonConversion(NamedTuple):
    """How to translate between the value of a field and a JSON string."""

    encode: Callable[[Any], str]
    decode: Callable[[str], Any]


OPTIONAL_REASON = JsonConversion(format_reason, parse_reason)
"""Write a `Reason | None` as its message, or as an empty string."""
OPTIONAL_TEXT = JsonConversion(lambda text: text or "", lambda text: text or None)
"""Write None as an empty string."""
SPACE_SEPARATED = JsonConversion(" ".join, lambda text: tuple(text.split()))
"""Write a tuple of names as one string."""


class JsonField(NamedTuple):
    """A field of a record and its representation in JSON."""

    key: str
    attribute: str
    annotation: Any
    default: Any  # `dataclasses.MISSING` if the field is required.
    conversion: JsonConversion | None
    omit_if_default: bool


def json_array(record_class: RecordClass) -> RecordClass:
    """Mark a record as written as an array, which makes its field order part of the format."""
    _ARRAY_RECORDS.add(record_class)
    return record_class


@functools.cache
def _is_record_class(annotation: Any) -> bool:
    """Return whether a type is a named tuple or a dataclass."""
    return hasattr(annotation, "_fields") or dataclasses.is_dataclass(annotation)


@functools.cache
def _split_annotation(annotation: Any) -> tuple[Any, tuple[Any, ...]]:
    """Split a type such as `dict[str, int]` into `dict` and `(str, int)`."""
    return get_origin(annotation) or annotation, get_args(annotation)


def _declared_fields(record_class: Any) -> list[tuple[str, Any, Any]]:
    """Return the name, annotation and default value of each field of a record."""
    if not dataclasses.is_dataclass(record_class):
        defaults = record_class._field_defaults
        return [
            (name, record_class.__annotations__[name], defaults.get(name, dataclasses.MISSING))
            for name in record_class._fields
        ]
    declared = []
    for member in dataclasses.fields(record_class):
        factory = member.default_factory
        default = member.default if factory is dataclasses.MISSING else factory()
        declared.append((member.name, member.type, default))
    return declared


@functools.cache
def json_fields(record_class: Any) -> Mapping[str, JsonField]:
    """Return the fields of a record by their JSON keys.

    A field that declares no key raises `NotImplementedError`, which callers cannot mistake for
    malformed input.
    """
    by_key: dict[str, JsonField] = {}
    for attribute, declared, default in _declared_fields(record_class):
        label = f"{record_class.__name__}.{attribute}"
        if get_origin(declared) is not Annotated:
            raise NotImplementedError(f"the field {label} is not annotated with a JSON name")
        annotation, key, *options = get_args(declared)
        if key in by_key:
            raise NotImplementedError(f"duplicate JSON key {key!r} in the definition of {label}")
        conversion = next((option for option in options if option is not OMIT_IF_DEFAULT), None)
        omit_if_default = OMIT_IF_DEFAULT in options
        by_key[key] = JsonField(key, attribute, annotation, default, conversion, omit_if_default)
    return by_key


def values_by_key(record: Any) -> dict[str, Any]:
    """Return a record's values by JSON key, unconverted and without its unknown keys."""
    return {
        key: getattr(record, member.attribute)
        for key, member in json_fields(record.__class__).items()
        if key != UNKNOWN_KEYS
    }


def keys_to_attributes(record_class: type, values: Mapping[str, Any]) -> dict[str, Any]:
    """Translate values by JSON key into keyword arguments for a record class."""
    members = json_fields(record_class)
    return {members[key].attribute: value for key, value in values.items()}


def to_json(value: Any, *, sparse: bool = False) -> Any:
    """Convert a value to the dictionaries, lists and scalars that `json.dumps` accepts.

    With `sparse`, records omit the fields that have their default value, and sort their keys.
    """
    if value is None or isinstance(value, (str, int, float)):
        return value.value if isinstance(value, Enum) else value
    if isinstance(value, Reason):
        return value.message
    if _is_record_class(value.__class__):
        return _encode_record(value, sparse=sparse)
    if isinstance(value, (list, tuple)):
        return [to_json(item, sparse=sparse) for item in value]
    if isinstance(value, Mapping):
        return {key: to_json(item, sparse=sparse) for key, item in value.items()}
    return value


def _encode_record(record: Any, *, sparse: bool) -> Any:
    """Convert a record to a dictionary, or to a list if it is marked with `json_array`.

    With `sparse`, a dictionary omits fields that have their default value. A list never does,
    because its fields are identified by position.
    """
    is_array = record.__class__ in _ARRAY_RECORDS
    encoded = {}
    for key, member in json_fields(record.__class__).items():
        value = getattr(record, member.attribute)
        may_omit_default = not is_array and (sparse or member.omit_if_default)
        if key == UNKNOWN_KEYS:
            # This field holds the keys that no other field claimed when the record was decoded.
            encoded.update(value)
        elif key == EMBEDDED:
            encoded.update(_encode_record(value, sparse=sparse))
        elif not may_omit_default or value != member.default:
            if member.conversion:
                value = member.conversion.encode(value)
            elif member.annotation in _ARRAY_RECORDS:
                value = tuple(value)  # Only the order matters, so any tuple will do.
            is_scalar = type(value) in JSON_SCALAR_TYPES  # Most are, so this saves many calls.
            encoded[key] = value if is_scalar else to_json(value, sparse=sparse)
    if is_array:
        return list(encoded.values())
    return dict(sorted(encoded.items())) if sparse else encoded


def from_json(annotation: Any, value: Any, *, bounded: bool = True) -> Any:
    """Check a value from `json.loads` against a type, and convert it to that type.

    Records ignore undeclared keys unless they have a field for `UNKNOWN_KEYS`. A named tuple can
    also be read from an array. To accept enum values of newer agents, declare `SomeEnum | str`.
    With `bounded`, numbers must be at least 0 and less than `MAX_JSON_NUMBER`.

    Raises `KeyError` if a required key is missing, `TypeError` if a value is invalid, and
    `ValueError` if an array has the wrong length.
    """
    return _JsonDecoder(bounded).decode(annotation, value, "it")


class _JsonDecoder(NamedTuple):
    """The options of one call to `from_json`, and its recursive steps."""

    bounded: bool

    def decode(self, annotation: Any, value: Any, key: str) -> Any:
        """Convert a parsed JSON value to the type `annotation`. Error messages name it `key`."""
        if annotation is Any or (type(value) is annotation and annotation in (str, bool)):
            return value
        origin, arguments = _split_annotation(annotation)
        if origin is UnionType:
            # Use the first alternative that the value's type matches, or else the first one, which
            # covers `Record | None`.
            matching = (option for option in arguments if _matches_type(option, value))
            return self.decode(next(matching, arguments[0]), value, key)
        if type(value) is dict:
            if _is_record_class(origin):
                return self.decode_record(origin, value)
            if arguments and origin in (dict, Mapping):
                return {name: self.decode(arguments[1], item, key) for name, item in value.items()}
        if type(value) is list:
            return self.decode_array(annotation, value, key)
        return self.decode_scalar(origin, value, key)

    def decode_array(self, annotation: Any, items: list[Any], key: str) -> Any:
        """Build a named tuple, a tuple or a list from a JSON array."""
        origin, arguments = _split_annotation(annotation)
        if _is_record_class(origin) and issubclass(origin, tuple):
            # The items are the record's fields in order. Trailing fields may be left to their
            # defaults.
            keys = list(json_fields(origin))[: len(items)]
            return self.decode_record(origin, dict(zip(keys, items, strict=True)))
        if arguments and origin in (list, tuple):
            if origin is list or arguments[-1] is Ellipsis:
                # In `list[T]` and `tuple[T, ...]`, every item has the same type.
                arguments = arguments[:1] * len(items)
            pairs = zip(arguments, items, strict=True)
            return origin(self.decode(item_type, item, key) for item_type, item in pairs)
        return self.decode_scalar(origin, items, key)

    def decode_record(self, record_class: Any, values: dict[str, Any]) -> Any:
        """Build a record (a dataclass or named tuple) from a JSON object."""
        members = json_fields(record_class)
        arguments = {}
        for key, member in members.items():
            if key == UNKNOWN_KEYS:
                # This field collects all keys that no other field claims, such as a newer agent's.
                unknown = {name: item for name, item in values.items() if name not in members}
                arguments[member.attribute] = unknown
            elif key == EMBEDDED:
                arguments[member.attribute] = self.decode_record(member.annotation, values)
            elif key not in values and member.default is not dataclasses.MISSING:
                continue
            elif member.conversion:
                # This field is stored as a string, and has its own function to parse it.
                text = self.decode(str, values[key], key)
                arguments[member.attribute] = member.conversion.decode(text)
            else:
                arguments[member.attribute] = self.decode(member.annotation, values[key], key)
        return record_class(**arguments)

    def decode_scalar(self, expected: Any, value: Any, key: str) -> Any:
        """Return a JSON string, number or boolean as the expected type, or raise `TypeError`.

        An integer is also a valid float. If `self.bounded` is set, a number must be at least 0 and
        below `MAX_JSON_NUMBER`. The agent's numbers are times and counters, so any other value is
        corrupt.
        """
        is_number = type(value) in (int, float)
        if type(value) is expected or (is_number and expected is float):
            must_check_range = is_number and self.bounded
            if not must_check_range or 0 <= value < MAX_JSON_NUMBER:
                return value
        elif _matches_type(expected, value):
            # The value is a string that names a member of the expected enum.
            return expected(value)
        raise TypeError(f"{key} is {str(value)[:40]!r}")


def _matches_type(annotation: Any, value: Any) -> bool:
    """Return whether a value has exactly this type, or is a value of this string enum."""
    origin = _split_annotation(annotation)[0]
    if type(value) is str and isinstance(origin, type) and issubclass(origin, Enum):
        return any(member.value == value for member in origin)
    return type(value) is origin


def read_json(path: Path, annotation: Any = Any) -> Any:
    """Read a JSON file as the given type. Return None if it is missing or invalid."""
    with contextlib.suppress(ValueError, KeyError, TypeError, RecursionError):
        return from_json(annotation, json.loads(read_optional_text(path) or ""))
    return None


def parse_json(text: str | bytes, path: str) -> Any:
    """Parse JSON text. Raise `ConfigError` if it is malformed or an object repeats a key."""

    def reject_duplicates(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
        keys = [key for key, _ in pairs]
        if len(set(keys)) != len(keys):
            duplicate = next(key for key in keys if keys.count(key) > 1)
            raise ConfigError(
                f"{path}: the key {duplicate!r} appears twice in a JSON object. Remove one."
            )
        return dict(pairs)

    try:
        return json.loads(text, object_pairs_hook=reject_duplicates)
    except (ValueError, RecursionError) as error:
        raise ConfigError(f"{path}: not JSON: {error}.") from error
