"""Change one piece of code in the agent's syntax tree."""

import ast
import copy
from dataclasses import dataclass


class MutationError(LookupError):
    """A mutation does not match the agent exactly once."""


@dataclass(frozen=True)
class Mutation:
    """One deliberate fault in the agent.

    `scope` names a function, a class, a `Class.method` or a constant. `original` is a whole
    expression or a run of whole statements in it. Formatting and comments do not matter.
    """

    scope: str
    original: str
    replacement: str
    name: str

    def apply(self, statements):
        """Return a module's statements with this fault. Untouched ones are shared, not copied."""
        outer, *inner = self.scope.split(".")
        index = self._find_definition(statements, outer)
        scope = changed = copy.deepcopy(statements[index])
        for name in inner:
            scope = scope.body[self._find_definition(scope.body, name)]
        original = ast.parse(self.original).body
        replacement = ast.parse(self.replacement).body
        if _is_expression(original) and _is_expression(replacement):
            replacer = _ExpressionReplacer(original[0].value, replacement[0].value)
            replacer.visit(scope)
            count = replacer.count
        else:
            count = _replace_statements(scope, original, replacement)
        if count != 1:
            raise MutationError(
                f"{self.name!r}: {self.scope} contains {self.original!r} {count} times, not once"
            )
        return [*statements[:index], changed, *statements[index + 1 :]]

    def _find_definition(self, statements, name):
        found = [index for index, node in enumerate(statements) if _defined_name(node) == name]
        if len(found) != 1:
            raise MutationError(f"{self.name!r}: {name} is defined {len(found)} times, not once")
        return found[0]


def _defined_name(node):
    match node:
        case ast.FunctionDef(name=name) | ast.ClassDef(name=name):
            return name
        case ast.Assign(targets=[ast.Name(id=name)]) | ast.AnnAssign(target=ast.Name(id=name)):
            return name
    return None


def _is_expression(statements):
    return len(statements) == 1 and isinstance(statements[0], ast.Expr)


def _relocate(node, place):
    """Give new code the position of the code that it replaces, for tracebacks."""
    for child in ast.walk(node):
        ast.copy_location(child, place)
    return node


class _ExpressionReplacer(ast.NodeTransformer):
    def __init__(self, original, replacement):
        self.kind = type(original)
        self.wanted = ast.dump(original)
        self.replacement = replacement
        self.count = 0

    def visit(self, node):
        if type(node) is self.kind and ast.dump(node) == self.wanted:
            self.count += 1
            return _relocate(self.replacement, node)
        return self.generic_visit(node)


def _replace_statements(scope, original, replacement):
    """Replace each run of these statements, and return how many there were."""
    wanted = [ast.dump(node) for node in original]
    matches = []
    for parent in ast.walk(scope):
        for _, block in ast.iter_fields(parent):
            if isinstance(block, list) and all(isinstance(node, ast.stmt) for node in block):
                dumps = [ast.dump(node) for node in block]
                starts = [n for n in range(len(block)) if dumps[n : n + len(wanted)] == wanted]
                matches += [(block, start) for start in starts]
    for block, start in matches:
        block[start : start + len(wanted)] = [_relocate(node, block[start]) for node in replacement]
    return len(matches)
