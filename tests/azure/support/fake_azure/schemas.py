"""What the body of a request may say, by the models of the installed SDK.

Azure refuses a body with an unknown key, a value of another type, or without what is required.
"""

import datetime
import enum
import functools
import importlib
import inspect
import typing

TEXTS = (str, bytes, datetime.datetime, datetime.date, datetime.time, datetime.timedelta)
IN_JSON = {bool: (bool,), int: (int,), float: (int, float), **dict.fromkeys(TEXTS, (str,))}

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
"""What Azure answers beyond a model; it must take it back, or no client could change anything."""

OPEN_LISTS = frozenset({"VirtualMachineSizeTypes"})
"""Enumerations that Azure outgrew: it takes values the SDK does not list."""

READ_ONLY = None
"""In place of a type: Azure takes the value back as it gave it, and ignores it."""


class Reader:
    """Reads a request's body as a model of the SDK, e.g. `azure.mgmt.network`, `LoadBalancer`.

    `body` is what only a client writes of it, `wrong` has the paths of what Azure would refuse.
    """

    def __init__(self, package, model, body):
        self.models = importlib.import_module(f"{package}.models")
        self.wrong = []
        self.body = self.read(body, getattr(self.models, model), "")

    def read(self, value, hint, path):
        """What a client writes of a value that should have this type."""
        if isinstance(hint, str):  # Python 3.10 leaves a model's name within list[...] as it is
            hint = getattr(self.models, hint.removeprefix("_models."))
        kind, inner = typing.get_origin(hint), typing.get_args(hint)
        if kind is typing.Union:
            return self.read(value, meant(inner), path)
        if kind is list and isinstance(value, list):
            return [self.read(member, inner[0], f"{path}[]") for member in value]
        if kind is dict and isinstance(value, dict):
            return {key: self.read(one, inner[1], f"{path}.{key}") for key, one in value.items()}
        if isinstance(value, dict) and inspect.isclass(hint) and fields(hint):
            return self.read_model(value, hint, path)
        if not fits(value, hint):
            self.wrong.append(path)
        return value

    def read_model(self, value, model, path):
        """The same for an object with the fields of a model."""
        known = types_of(model, self.models)
        required = {key for key, hint in known.items() if hint and not is_optional(hint)}
        bad = (value.keys() - known.keys()) | (required - value.keys())
        self.wrong += [f"{path}.{key}" for key in bad]
        return {
            key: self.read(inner, known[key], f"{path}.{key}")
            for key, inner in value.items()
            if known.get(key) is not READ_ONLY
        }


@functools.cache
def types_of(model, models):
    """The type of each field of a model, by its name in JSON."""
    hints = typing.get_type_hints(model, localns={**vars(models), "_models": models})
    known = dict.fromkeys(ECHOED.get(model.__name__, ()), READ_ONLY)
    for attribute, field in fields(model).items():
        name = getattr(field, "_rest_name_input", None) or attribute
        is_read_only = getattr(field, "_visibility", None) == ["read"]
        known.setdefault(name, READ_ONLY if is_read_only else hints[attribute])
    return known


@functools.cache
def fields(model):
    """The REST fields of a model and its bases, by attribute."""
    return {
        attribute: value
        for base in reversed(model.__mro__)
        for attribute, value in vars(base).items()
        if type(value).__name__ == "_RestField"
    }


def is_optional(hint):
    """Whether the SDK calls it `Optional`."""
    return type(None) in typing.get_args(hint)


def meant(hints):
    """The type in `Optional[...]`; and `Union[str, SomeEnum]` is how the SDK says enumeration."""
    found = [hint for hint in hints if hint is not type(None)]
    return next((hint for hint in found if is_enumeration(hint)), found[0])


def is_enumeration(hint):
    """Whether it lists the values that there are."""
    return inspect.isclass(hint) and issubclass(hint, enum.Enum)


def fits(value, hint):
    """Whether a value is right by itself; Azure takes enumerations in any letter case."""
    if typing.get_origin(hint) is typing.Literal:
        return value in [getattr(one, "value", one) for one in typing.get_args(hint)]
    if not is_enumeration(hint):
        return type(value) in IN_JSON.get(hint, ())
    names = {str(one.value).lower() for one in hint}
    return isinstance(value, str) and (hint.__name__ in OPEN_LISTS or value.lower() in names)
