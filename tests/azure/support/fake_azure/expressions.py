"""An evaluator for the ARM template expressions that the project's templates use.

https://learn.microsoft.com/azure/azure-resource-manager/templates/template-functions
"""

import base64
import re
from collections.abc import Mapping

from tests.azure.support.fake_azure.model import AzureError

TOKEN = re.compile(r"\s*(?:'((?:[^']|'')*)'|(-?\d+)|(\w+)|(.))")
MAX_EXPRESSION_LENGTH = 24_576


def build_template_error(message):
    """Return Azure's error for an invalid template."""
    return AzureError(
        400, "InvalidTemplate", f"Deployment template validation failed: '{message}'."
    )


def evaluate(value, scope):
    """Return a template value with all its expressions evaluated.

    `scope` holds the functions that depend on the deployment, such as `parameters` and `reference`.
    """
    if isinstance(value, dict):
        return {key: evaluate(nested, scope) for key, nested in value.items()}
    if isinstance(value, list):
        return [evaluate(nested, scope) for nested in value]
    if not isinstance(value, str) or (value[:1], value[-1:]) != ("[", "]"):
        return value
    if value.startswith("[["):
        return value[1:]
    if len(value) > MAX_EXPRESSION_LENGTH:
        raise build_template_error(f"the language expression '{value[:50]}' is too long")
    tokens = [*tokenize(value[1:-1])]
    result = Parser(tokens, scope).parse_expression(live=True)
    if tokens:
        raise build_template_error(f"end of string expected at '{tokens[0]}'")
    return result


def tokenize(text):
    """Yield the kind and the value of each token."""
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
    """Parse and evaluate an expression. `live` is false in the untaken branch of an `if`."""

    def __init__(self, tokens, scope):
        self.tokens = tokens
        self.scope = {**FUNCTIONS, **scope}

    def accept(self, sign):
        """Consume the next token if it is `sign`, and return whether it was."""
        if self.tokens[:1] != [("sign", sign)]:
            return False
        del self.tokens[0]
        return True

    def parse_expression(self, *, live):
        """Parse a literal or a call, followed by any property or index accesses."""
        if not self.tokens:
            raise build_template_error("the expression ends too early")
        kind, value = self.tokens.pop(0)
        if kind == "name" and self.accept("("):
            value = self.parse_call(value, live=live)
        elif kind != "value":
            raise build_template_error(f"unexpected '{value}'")
        while self.tokens and self.tokens[0] in (("sign", "."), ("sign", "[")):
            if self.accept("."):
                key = self.tokens.pop(0)[1]
            elif self.accept("["):
                key = self.parse_expression(live=live)
                self.accept("]")
            value = get_member(value, key) if live else None
        return value

    def parse_call(self, name, *, live):
        """Parse a function's arguments and return its result."""
        arguments = []
        while not self.accept(")"):
            is_other_branch = (
                name == "if" and arguments and bool(arguments[0]) != (len(arguments) == 1)
            )
            arguments.append(self.parse_expression(live=live and not is_other_branch))
            self.accept(",")
        if name not in self.scope:
            raise build_template_error(f"The template function '{name}' is not valid")
        return self.scope[name](*arguments) if live else None


def get_member(value, key):
    """Return an array element, or an object property regardless of letter case."""
    if isinstance(value, Mapping):
        for known, nested in value.items():
            if known.lower() == key.lower():
                return nested
        raise build_template_error(f"The language expression property '{key}' doesn't exist")
    return value[key]


def contains(container, item):
    """Implement `contains` for arrays, strings and objects."""
    if isinstance(container, Mapping):
        return str(item).lower() in map(str.lower, container)
    return item in container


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
