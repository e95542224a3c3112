"""The expressions of ARM templates, as far as our templates use them, evaluated as Azure does.

https://learn.microsoft.com/azure/azure-resource-manager/templates/template-functions
"""

import base64
import re
from collections.abc import Mapping

from tests.azure.support.fake_azure.model import Refused

TOKEN = re.compile(r"\s*(?:'((?:[^']|'')*)'|(-?\d+)|(\w+)|(.))")
LONGEST = 24_576


def invalid(message):
    """What Azure says to a template that it does not understand."""
    return Refused(400, "InvalidTemplate", f"Deployment template validation failed: '{message}'.")


def evaluated(value, scope):
    """A value of a template with its expressions evaluated.

    `scope` has the functions that know the deployment: `parameters`, `reference` and the like.
    """
    if isinstance(value, dict):
        return {key: evaluated(inner, scope) for key, inner in value.items()}
    if isinstance(value, list):
        return [evaluated(inner, scope) for inner in value]
    if not isinstance(value, str) or (value[:1], value[-1:]) != ("[", "]"):
        return value
    if value.startswith("[["):
        return value[1:]
    if len(value) > LONGEST:
        raise invalid(f"the language expression '{value[:50]}' is too long")
    tokens = [*tokens_of(value[1:-1])]
    result = Parser(tokens, scope).expression(live=True)
    if tokens:
        raise invalid(f"end of string expected at '{tokens[0]}'")
    return result


def tokens_of(text):
    """The kind and the value of each token."""
    for string, number, name, sign in TOKEN.findall(text):
        if number:
            yield "value", int(number)
        elif name:
            yield "name", name
        elif sign:
            yield "sign", sign
        else:
            yield "value", string.replace("''", "'")


class Parser:
    """Reads an expression and evaluates it; of an `if` only the branch that counts (`live`)."""

    def __init__(self, tokens, scope):
        self.tokens, self.scope = tokens, {**FUNCTIONS, **scope}

    def next_is(self, sign):
        """Whether that sign comes next; then it is read."""
        if self.tokens[:1] != [("sign", sign)]:
            return False
        del self.tokens[0]
        return True

    def expression(self, *, live):
        """A value or a call, with what is asked of its result."""
        if not self.tokens:
            raise invalid("the expression ends too early")
        kind, value = self.tokens.pop(0)
        if kind == "name" and self.next_is("("):
            value = self.call(value, live=live)
        elif kind != "value":
            raise invalid(f"unexpected '{value}'")
        while self.tokens and self.tokens[0] in (("sign", "."), ("sign", "[")):
            if self.next_is("."):
                key = self.tokens.pop(0)[1]
            elif self.next_is("["):
                key = self.expression(live=live)
                self.next_is("]")
            value = part_of(value, key) if live else None
        return value

    def call(self, name, *, live):
        """A function's result."""
        arguments = []
        while not self.next_is(")"):
            is_other_branch = (
                name == "if" and arguments and bool(arguments[0]) != (len(arguments) == 1)
            )
            arguments.append(self.expression(live=live and not is_other_branch))
            self.next_is(",")
        if name not in self.scope:
            raise invalid(f"The template function '{name}' is not valid")
        return self.scope[name](*arguments) if live else None


def part_of(value, key):
    """A property, whatever its letter case, or a member."""
    if isinstance(value, Mapping):
        for known, inner in value.items():
            if known.lower() == key.lower():
                return inner
        raise invalid(f"The language expression property '{key}' doesn't exist")
    return value[key]


def contains(where, what):
    """Whether an array has a member, a text another one, or an object a property."""
    if isinstance(where, Mapping):
        return str(what).lower() in map(str.lower, where)
    return what in where


FUNCTIONS = {
    "base64": lambda text: base64.b64encode(text.encode()).decode(),
    "contains": contains,
    "createObject": lambda *pairs: dict(zip(pairs[::2], pairs[1::2], strict=True)),
    "equals": lambda one, other: one == other,
    "if": lambda condition, one, other: one if condition else other,
    "not": lambda value: not value,
    "or": lambda *values: any(values),
    "replace": lambda text, old, new: text.replace(old, new),
    "toLower": str.lower,
    "trim": str.strip,
    "union": lambda *objects: {key: value for each in objects for key, value in each.items()},
}
