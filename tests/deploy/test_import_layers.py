"""The code is a house of floors: who may import whom."""

import ast
import subprocess
import sys
from graphlib import CycleError, TopologicalSorter
from pathlib import Path

import pytest

from deploy.cluster.settings import Settings
from tests.agent.support import loader

CHECKOUT = Path(__file__).parents[2]

FLOORS = {
    "agent utilities": ("agent", "agent.util"),
    "agent configuration": ("agent.config",),
    "the operator's service": ("agent.service",),
    "marker and state formats": ("agent.protocol",),
    "election rules": ("agent.rules",),
    "standalone programs": ("agent.disk", "agent.scripts"),
    "agent updates": ("agent.update",),
    "agent runtime": ("agent.runtime",),
    "optional features": ("agent.features",),
    "agent entry point": ("agent.loader",),
    "command utilities": ("deploy", "deploy.util"),
    "cluster settings and plan": ("deploy.cluster",),
    "releases and stored state": ("deploy.release", "deploy.cloud_init", "deploy.state_dir"),
    "cluster status": ("deploy.status",),
    "back ends": ("deploy.azure", "deploy.lab", "deploy.lab.variants"),
    "display": ("deploy.display",),
    "workflows": ("deploy.operations",),
    "commands": ("deploy.cli",),
    "acceptance test": ("deploy.prove",),
    "command entry points": ("deploy.root_command", "deploy.__main__", "deploy.command"),
}
"""From the bottom up. A module imports from its own floor or from lower ones; of a package, those
that are not named stand where it does.
"""

TALKS = "display"
"""From this floor on modules may print, ask and read a command line."""


def get_module_name(path):
    parts = path.relative_to(CHECKOUT).with_suffix("").parts
    return ".".join(parts[:-1] if parts[-1] == "__init__" else parts)


SOURCES = {
    get_module_name(path): ast.parse(path.read_text(encoding="utf-8"))
    for folder in ("agent", "deploy")
    for path in sorted(CHECKOUT.glob(f"{folder}/**/*.py"))
}


def named(node):
    """What a statement or a call imports, by full names: of `from a import b` both a and a.b."""
    if isinstance(node, ast.Import):
        yield from (alias.name for alias in node.names)
    elif isinstance(node, ast.ImportFrom):
        assert not node.level, f"line {node.lineno}: name the package"
        yield str(node.module)
        yield from (f"{node.module}.{alias.name}" for alias in node.names)
    elif isinstance(node, ast.Call) and "import_module" in vars(node.func).values():
        yield from (str(arg.value) for arg in node.args if isinstance(arg, ast.Constant))


def find_imports(code):
    """Everything that a module imports anywhere, in its functions too."""
    return {name for node in ast.walk(code) for name in named(node)}


def list_parent_packages(name):
    """The packages around a module: importing it imports them."""
    parts = name.split(".")
    return {".".join(parts[:count]) for count in range(1, len(parts))}


def needs(name, code):
    """The modules of ours that one of them needs."""
    found = find_imports(code) & SOURCES.keys()
    return set().union(found, list_parent_packages(name), *map(list_parent_packages, found)) - {
        name
    }


NEEDS = {name: needs(name, code) for name, code in SOURCES.items()}


def floor_of(name):
    """The floor that names a module, else the one of the package around it."""
    numbers = {module: n for n, modules in enumerate(FLOORS.values()) for module in modules}
    package = name.rpartition(".")[0]
    known = name in numbers or package in numbers.keys() - {"agent", "deploy"}
    assert known, f"{name} is on no floor"
    return numbers[name] if name in numbers else numbers[package]


# ------------------------------------------------ imports


def test_no_module_needs_one_that_needs_it():
    try:
        order = [*TopologicalSorter(NEEDS).static_order()]
    except CycleError as circle:
        pytest.fail(" -> ".join(circle.args[1]))
    assert set(order) == SOURCES.keys()


def test_the_rules_of_votes_know_the_promises_alone():
    """So the type checker refuses them any field that says who should have the role."""
    assert "agent.protocol.state.SafetyState" in find_imports(SOURCES["agent.rules.votes"])
    assert "agent.protocol.state.ElectionState" not in find_imports(SOURCES["agent.rules.votes"])


def test_an_import_is_seen_wherever_it_stands():
    code = """
import deploy.util.files
def later():
    from deploy.lab import cloud_services
    return importlib.import_module("deploy.operations.azure")
"""
    assert needs("deploy.root_command", ast.parse(code)) == {
        *("deploy", "deploy.util", "deploy.util.files", "deploy.lab", "deploy.lab.cloud_services"),
        *("deploy.operations", "deploy.operations.azure"),
    }


@pytest.mark.parametrize("name", SOURCES)
def test_a_module_imports_from_no_higher_floor_and_below_the_verbs_it_prints_nothing(name):
    """Nor does it read a command line there."""
    assert [other for other in NEEDS[name] if floor_of(other) > floor_of(name)] == []
    if floor_of(name) < [*FLOORS].index(TALKS):
        roots = {imported.partition(".")[0] for imported in find_imports(SOURCES[name])}
        assert roots.isdisjoint({"click", "rich"})


@pytest.mark.parametrize("name", [name for name in SOURCES if name.startswith("agent.rules.")])
def test_the_rules_of_the_agent_touch_nothing(name):
    """They decide: no clock, no file, no network."""
    others = {
        imported for imported in find_imports(SOURCES[name]) if not imported.startswith("agent")
    }
    roots = {imported.partition(".")[0] for imported in others}
    assert roots <= {"collections", "dataclasses", "logging", "enum", "math", "typing"}


# ------------------------------------------------ names


def list_defined_names(statements):
    """The functions, classes and constants that these define."""
    for node in statements:
        if isinstance(node, ast.FunctionDef | ast.ClassDef):
            yield node.name
        elif isinstance(node, ast.Assign | ast.AnnAssign):
            targets = node.targets if isinstance(node, ast.Assign) else [node.target]
            parts = (part for target in targets for part in ast.walk(target))
            yield from (part.id for part in parts if isinstance(part, ast.Name))


# ------------------------------------------------ what both floors and the agent say


def test_the_default_settings_are_the_agents(tmp_path):
    period, look, pause = Settings.period_seconds, Settings.look_seconds, Settings.pause_seconds
    without = loader.read_agent_settings(tmp_path / "loader.conf")
    assert (without.timing.period_seconds, without.peer_address) == (period, Settings.peer_address)
    assert without.timing.look_seconds == loader.choose_default_cycle_seconds(period) == look
    assert without.timing.pause_seconds == pause
    assert (without.bootstrap_url, without.scheduled_events) == ("", True)


def test_a_command_begins_without_the_packages_that_few_verbs_need():
    """They take longer to load than all the rest."""
    code = "import sys, deploy.root_command; print({*sys.argv[1:]} & sys.modules.keys())"
    heavy = ("azure", "importlib.metadata", "matplotlib", "requests", "yaml")
    words = [sys.executable, "-c", code, *heavy]
    assert subprocess.run(words, cwd=CHECKOUT, capture_output=True, check=True).stdout == b"set()\n"
