"""Check the layering of imports in `agent` and `deploy`."""

import ast
import subprocess
import sys
from graphlib import CycleError, TopologicalSorter

import pytest

from deploy.cluster.settings import Settings
from tests.agent.support import loader
from tests.deploy.support.imports import (
    CHECKOUT,
    find_imports,
    get_module_name,
    list_parent_packages,
)

LAYERS = {
    "agent utilities": ("agent", "agent.util"),
    "agent configuration": ("agent.config",),
    "the operator's service": ("agent.service",),
    "marker and state formats": ("agent.protocol",),
    "election rules": ("agent.rules",),
    "standalone programs": ("agent.disk", "agent.installer", "agent.scripts", "agent.setup"),
    "agent updates": ("agent.update", "agent.application"),
    "agent runtime": ("agent.runtime",),
    "fitness checks": ("agent.fitness",),
    # The safety path ends here, so it cannot depend on the next two layers.
    "reports": ("agent.reporting",),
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
"""The layers, from the bottom up. A module may import from its own layer and from lower ones.

A module that is not listed belongs to the layer of its package.
"""

FIRST_UI_LAYER = "display"
"""The lowest layer that may print, prompt or parse arguments."""


SOURCES = {
    get_module_name(path): ast.parse(path.read_text(encoding="utf-8"))
    for folder in ("agent", "deploy")
    for path in sorted(CHECKOUT.glob(f"{folder}/**/*.py"))
}


def find_dependencies(name, code):
    """Return the project modules that a module depends on."""
    found = find_imports(code) & SOURCES.keys()
    return set().union(found, list_parent_packages(name), *map(list_parent_packages, found)) - {
        name
    }


DEPENDENCIES = {name: find_dependencies(name, code) for name, code in SOURCES.items()}


def find_layer(name):
    """Return the index of the layer that lists the module or its package."""
    numbers = {module: n for n, modules in enumerate(LAYERS.values()) for module in modules}
    package = name.rpartition(".")[0]
    known = name in numbers or package in numbers.keys() - {"agent", "deploy"}
    assert known, f"{name} is in no layer"
    return numbers[name] if name in numbers else numbers[package]


# ---- Imports


def test_there_are_no_import_cycles():
    try:
        order = [*TopologicalSorter(DEPENDENCIES).static_order()]
    except CycleError as cycle:
        pytest.fail(" -> ".join(cycle.args[1]))
    assert set(order) == SOURCES.keys()


def test_voting_rules_do_not_import_full_election_state():
    """This lets the type checker keep ranking fields out of the vote rules."""
    assert "agent.protocol.state.SafetyState" in find_imports(SOURCES["agent.rules.votes"])
    assert "agent.protocol.state.ElectionState" not in find_imports(SOURCES["agent.rules.votes"])


def test_dependency_scan_finds_local_and_dynamic_imports():
    code = """
import deploy.util.files
def later():
    from deploy.lab import cloud_services
    return importlib.import_module("deploy.operations.azure")
"""
    assert find_dependencies("deploy.root_command", ast.parse(code)) == {
        "deploy",
        "deploy.util",
        "deploy.util.files",
        "deploy.lab",
        "deploy.lab.cloud_services",
        "deploy.operations",
        "deploy.operations.azure",
    }


@pytest.mark.parametrize("name", SOURCES)
def test_module_respects_import_layers(name):
    """Modules below the display layer must also not import click or rich."""
    assert [other for other in DEPENDENCIES[name] if find_layer(other) > find_layer(name)] == []
    if find_layer(name) < [*LAYERS].index(FIRST_UI_LAYER):
        roots = {imported.partition(".")[0] for imported in find_imports(SOURCES[name])}
        assert roots.isdisjoint({"click", "rich"})


@pytest.mark.parametrize("name", [name for name in SOURCES if name.startswith("agent.rules.")])
def test_election_rules_import_no_io_modules(name):
    """The rules only decide, so they use no clock, file or network."""
    others = {
        imported for imported in find_imports(SOURCES[name]) if not imported.startswith("agent")
    }
    roots = {imported.partition(".")[0] for imported in others}
    assert roots <= {"collections", "dataclasses", "logging", "enum", "math", "typing"}


# ---- Defaults and start-up time


def test_cli_and_agent_have_same_default_settings(tmp_path):
    period = Settings.period_seconds
    look = Settings.look_seconds
    pause = Settings.pause_seconds
    without = loader.read_agent_settings(tmp_path / "loader.conf")
    assert without.timing.period_seconds == period
    assert without.peer_address == Settings.peer_address
    assert without.timing.look_seconds == loader.choose_default_cycle_seconds(period) == look
    assert without.timing.pause_seconds == pause
    assert without.bootstrap_url == ""
    assert without.scheduled_events is True


def test_cli_startup_does_not_import_heavy_packages():
    """These packages take longer to load than everything else."""
    code = "import sys, deploy.root_command; print({*sys.argv[1:]} & sys.modules.keys())"
    heavy = ("azure", "importlib.metadata", "matplotlib", "requests", "yaml")
    words = [sys.executable, "-c", code, *heavy]
    assert subprocess.run(words, cwd=CHECKOUT, capture_output=True, check=True).stdout == b"set()\n"
