"""Find the imports and definitions in Python source."""

import ast
import functools
from pathlib import Path

CHECKOUT = Path(__file__).parents[3]
IMPORTING_NODES = {ast.Import, ast.ImportFrom, ast.Call}

parse_source = functools.cache(ast.parse)


def parse_file(path):
    """Return a module's syntax tree. It is cached, so do not change it."""
    return parse_source(path.read_text(encoding="utf-8"))


def get_module_name(path):
    parts = path.relative_to(CHECKOUT).with_suffix("").parts
    return ".".join(parts[:-1] if parts[-1] == "__init__" else parts)


def list_imported_names(node):
    """Yield the names that a node imports: both `a` and `a.b` for `from a import b`."""
    if isinstance(node, ast.Import):
        yield from (alias.name for alias in node.names)
    elif isinstance(node, ast.ImportFrom):
        assert not node.level, f"line {node.lineno}: name the package"
        yield str(node.module)
        yield from (f"{node.module}.{alias.name}" for alias in node.names)
    elif isinstance(node, ast.Call) and "import_module" in vars(node.func).values():
        yield from (str(arg.value) for arg in node.args if isinstance(arg, ast.Constant))


def find_imports(code):
    """Return all names that a module imports, also inside functions."""
    nodes = [node for node in ast.walk(code) if type(node) in IMPORTING_NODES]
    return {name for node in nodes for name in list_imported_names(node)}


def list_parent_packages(name):
    """Return the packages that are imported along with a module."""
    parts = name.split(".")
    return {".".join(parts[:count]) for count in range(1, len(parts))}


def list_defined_names(statements):
    """Yield the functions, classes and constants that the statements define."""
    for node in statements:
        if isinstance(node, ast.FunctionDef | ast.ClassDef):
            yield node.name
        elif isinstance(node, ast.Assign | ast.AnnAssign):
            targets = node.targets if isinstance(node, ast.Assign) else [node.target]
            parts = (part for target in targets for part in ast.walk(target))
            yield from (part.id for part in parts if isinstance(part, ast.Name))
