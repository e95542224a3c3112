"""Reach all modules of the agent at once, and load separate copies of them.

`from a import b` copies `b` into the importing module. To replace `b` for the whole agent, a test
must therefore replace it in each of those modules.
"""

import importlib
import sys
from importlib.machinery import ModuleSpec
from pathlib import Path
from types import ModuleType

CHECKOUT = Path(__file__).resolve().parents[2]


def is_agent_module(name):
    return name.partition(".")[0] == "agent"


class AgentModules:
    """The globals of the agent's modules, as attributes. An assignment reaches every module.

    A name that means different things in two modules is left out, and so is one that no module has.
    Assigning to such a name raises `AttributeError`, so a patch cannot silently miss its target.
    """

    def __init__(self, namespaces):
        found = {}
        for namespace in namespaces:
            for name, value in namespace.items():
                if not (isinstance(value, ModuleType) and is_agent_module(value.__name__)):
                    found.setdefault(name, {})[id(value)] = value
        for name, values in found.items():
            if len(values) == 1 and (name == "__version__" or not name.startswith("__")):
                (vars(self)[name],) = values.values()
        vars(self)["_namespaces"] = namespaces

    def __setattr__(self, name, value):
        if name not in vars(self):
            raise AttributeError(f"the agent has no global {name!r}, or several different ones")
        for namespace in (vars(self), *self._namespaces):
            if name in namespace:
                namespace[name] = value


def unload_agent():
    """Make this process forget the agent's modules, and return them by name."""
    return {name: sys.modules.pop(name) for name in list(sys.modules) if is_agent_module(name)}


class CopyImporter:
    """Imports the agent's modules from the code that `get_code` returns for each path."""

    def __init__(self, get_code, extra_globals):
        self.get_code = get_code
        self.extra_globals = extra_globals

    def find_spec(self, name, *_):
        if not is_agent_module(name):
            return None
        stem = name.replace(".", "/")
        is_package = (CHECKOUT / stem / "__init__.py").exists()
        path = f"{stem}/__init__.py" if is_package else f"{stem}.py"
        return ModuleSpec(name, self, origin=path, is_package=is_package)

    def create_module(self, _):
        return None

    def exec_module(self, module):
        path = module.__spec__.origin
        vars(module).update(self.extra_globals, __file__=str(CHECKOUT / path))
        exec(self.get_code(path), vars(module))  # noqa: S102 - our own file


def load_agent_copy(get_code, **extra_globals):
    """Import agent/loader.py anew, and return the globals of each module that this loads, by path.

    The copy shares nothing with the modules that tests import.
    """
    originals = unload_agent()
    importer = CopyImporter(get_code, extra_globals)
    sys.meta_path.insert(0, importer)
    try:
        importlib.import_module("agent.loader")
    finally:
        sys.meta_path.remove(importer)
        copies = unload_agent()
        sys.modules.update(originals)
    return {module.__spec__.origin: vars(module) for module in copies.values()}
