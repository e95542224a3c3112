"""Starts a packed program, and imports its modules from the texts that the program contains.

This module runs before any other module can be imported, so it uses only the standard library.
"""

import sys
import traceback
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import Any


class PackedLoader:
    """Loads one module of a packed program. `files` maps paths in the checkout to their texts."""

    def __init__(self, files: dict[str, str], path: str) -> None:
        self.files = files
        self.path = path

    def create_module(self, _spec: ModuleSpec) -> None:
        """Let Python create an ordinary module."""

    def exec_module(self, module: ModuleType) -> None:
        """Run the module's code in `module`."""
        self.run(vars(module))

    def run(self, namespace: dict[str, Any]) -> None:
        """Run the module's code under its path in the checkout, which tracebacks then name."""
        exec(compile(self.files[self.path], self.path, "exec"), namespace)  # noqa: S102

    def get_source(self, _name: str) -> str:
        """Return the module's text, from which tracebacks quote."""
        return self.files[self.path]


class PackedFinder:
    """Finds the modules of a packed program for Python's `import` statement."""

    def __init__(self, files: dict[str, str]) -> None:
        self.files = files

    def find_spec(self, name: str, *_: object) -> ModuleSpec | None:
        """Return how to load a module, or None if the program does not contain it."""
        stem = name.replace(".", "/")
        for path, is_package in ((f"{stem}.py", False), (f"{stem}/__init__.py", True)):
            if path in self.files:
                loader: Any = PackedLoader(self.files, path)
                return ModuleSpec(name, loader, origin=path, is_package=is_package)
        return None


def run_packed_program(files: dict[str, str], entry_module: str, namespace: dict[str, Any]) -> None:
    """Make `files` importable, and run the entry module in `namespace`."""
    finder: Any = PackedFinder(files)
    sys.meta_path.insert(0, finder)
    # Before Python 3.13, the default hook would quote any file that has the module's name.
    sys.excepthook = traceback.print_exception
    namespace["__loader__"] = loader = PackedLoader(files, entry_module)
    loader.run(namespace)
