"""Replace a global in every module of the agent that has it."""

import importlib

from agent.update.packing import collect_modules
from tests.support.agent_modules import AgentModules


def import_agent_modules():
    """Return the globals of agent/loader.py and of all modules that it imports, by path."""
    files = collect_modules(["agent/loader.py"], None)
    stems = {path: path.removesuffix(".py").removesuffix("/__init__") for path in files}
    return {
        path: vars(importlib.import_module(stem.replace("/", "."))) for path, stem in stems.items()
    }


AGENT_GLOBALS = import_agent_modules()
IMPORTED_AGENT = AgentModules(list(AGENT_GLOBALS.values()))


def patch_agent(monkeypatch, **replacements):
    """Replace globals until the test ends. In a run's own process, pass None for `monkeypatch`."""
    for name, value in replacements.items():
        (monkeypatch.setattr if monkeypatch else setattr)(IMPORTED_AGENT, name, value)


def agent_clock():
    """Return what the agent uses as the module `time`. In a `World`, that is the fake clock."""
    return IMPORTED_AGENT.time
