"""Validation of request bodies against the models of the installed SDK.

Azure refuses a body with an unknown key, a value of the wrong type, or a missing required key.
"""

import datetime
import enum
import functools
import importlib
import inspect
import typing

STRING_TYPES = (str, bytes, datetime.datetime, datetime.date, datetime.time, datetime.timedelta)
JSON_TYPES = {
    bool: (bool,),
    int: (int,),
    float: (int, float),
    **dict.fromkeys(STRING_TYPES, (str,)),
}

ECHOED = {
    "NetworkInterface": ("kind",),
    "NetworkInterfacePropertiesFormat": ("allowPort25Out",),
    "LoadBalancingRulePropertiesFormat": (
        "allowBackendPortConflict",
        "enableDestinationServiceEndpoint",
    ),
    "StorageAccountCreateParameters": ("id", "name", "type"),
    "StorageAccountPropertiesCreateParameters": (
        "creationTime",
        "keyCreationTime",
        "primaryEndpoints",
        "primaryLocation",
        "privateEndpointConnections",
        "provisioningState",
        "statusOfPrimary",
    ),
}
"""Keys that Azure returns although the model lacks them, and so must accept in an update."""

OPEN_ENUMS = frozenset({"VirtualMachineSizeTypes"})
"""Enumerations for which Azure accepts values that the SDK does not list."""

READ_ONLY = None
"""Stands for the type of a field that Azure accepts in a request but ignores."""


class BodyReader:
    """Read a request body as an SDK model, such as `LoadBalancer` of `azure.mgmt.network`.

    `body` holds the writable fields, and `invalid_paths` the paths of the values that Azure would
    refuse.
    """

    def __init__(self, package, model, body):
        self.models = importlib.import_module(f"{package}.models")
        self.invalid_paths = []
        self.body = self.read(body, getattr(self.models, model), "")

    def read(self, value, hint, path):
        """Validate a value against a type hint, and return its writable part."""
        if isinstance(hint, str):  # Python 3.10 does not resolve names inside list[...].
            hint = getattr(self.models, hint.removeprefix("_models."))
        kind = typing.get_origin(hint)
        nested = typing.get_args(hint)
        if kind is typing.Union:
            return self.read(value, unwrap_union(nested), path)
        if kind is list and isinstance(value, list):
            return [self.read(member, nested[0], f"{path}[]") for member in value]
        if kind is dict and isinstance(value, dict):
            return {key: self.read(one, nested[1], f"{path}.{key}") for key, one in value.items()}
        if isinstance(value, dict) and inspect.isclass(hint) and get_rest_fields(hint):
            return self.read_model(value, hint, path)
        if not is_valid_scalar(value, hint):
            self.invalid_paths.append(path)
        return value

    def read_model(self, value, model, path):
        """Validate an object against a model, and return its writable fields."""
        known = get_field_types(model, self.models)
        required = {key for key, hint in known.items() if hint and not is_optional(hint)}
        bad = (value.keys() - known.keys()) | (required - value.keys())
        self.invalid_paths += [f"{path}.{key}" for key in bad]
        return {
            key: self.read(nested, known[key], f"{path}.{key}")
            for key, nested in value.items()
            if known.get(key) is not READ_ONLY
        }


@functools.cache
def get_field_types(model, models):
    """Return the type of each field of a model, by its name in JSON."""
    hints = typing.get_type_hints(model, localns={**vars(models), "_models": models})
    known = dict.fromkeys(ECHOED.get(model.__name__, ()), READ_ONLY)
    for attribute, field in get_rest_fields(model).items():
        name = getattr(field, "_rest_name_input", None) or attribute
        is_read_only = getattr(field, "_visibility", None) == ["read"]
        known.setdefault(name, READ_ONLY if is_read_only else hints[attribute])
    return known


@functools.cache
def get_rest_fields(model):
    """Return the REST fields of a model and its base classes, by attribute name."""
    return {
        attribute: value
        for base in reversed(model.__mro__)
        for attribute, value in vars(base).items()
        if type(value).__name__ == "_RestField"
    }


def is_optional(hint):
    return type(None) in typing.get_args(hint)


def unwrap_union(hints):
    """Return the type inside `Optional`, or the enumeration in the SDK's `Union[str, SomeEnum]`."""
    found = [hint for hint in hints if hint is not type(None)]
    return next((hint for hint in found if is_enumeration(hint)), found[0])


def is_enumeration(hint):
    return inspect.isclass(hint) and issubclass(hint, enum.Enum)


def is_valid_scalar(value, hint):
    """Return whether a scalar has the right type. Enumerations ignore letter case."""
    if typing.get_origin(hint) is typing.Literal:
        return value in [getattr(one, "value", one) for one in typing.get_args(hint)]
    if not is_enumeration(hint):
        return type(value) in JSON_TYPES.get(hint, ())
    names = {str(one.value).lower() for one in hint}
    return isinstance(value, str) and (hint.__name__ in OPEN_ENUMS or value.lower() in names)
