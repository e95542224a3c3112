"""Check the layering of imports in `agent` and `deploy`."""

import ast
import sys
from functools import cache
from graphlib import CycleError, TopologicalSorter

import pytest

from agent.config.settings import read_agent_settings
from agent.config.timing import choose_default_cycle_seconds
from deploy.cluster.settings import Settings
from tests.deploy.support.imports import (
    CHECKOUT,
    find_imports,
    get_module_name,
    list_parent_packages,
    parse_file,
)

TASK_FOLDERS = (
    "deploy.operations.check",
    "deploy.operations.drill",
    "deploy.operations.keys",
    "deploy.operations.project",
    "deploy.operations.publish",
    "deploy.operations.stop_start",
)
"""The folders of `deploy/operations/` that must not import each other."""

LAYERS = {
    "agent utilities": ("agent", "agent.util"),
    "agent configuration": ("agent.config",),
    "the operator's service": ("agent.service", "agent.packages"),
    "marker and state formats": ("agent.protocol",),
    "election rules": ("agent.rules",),
    "standalone programs": (
        "agent.backup",
        "agent.data",
        "agent.directories",
        "agent.disk",
        "agent.scripts",
        "agent.version",
        "agent.version.download",
        "agent.version.install",
        "agent.version.switch",
    ),
    "agent updates": ("agent.update", "agent.version.rollout"),
    "agent runtime": ("agent.runtime",),
    "fitness checks": (
        "agent.fitness",
        "agent.version.rollout.follow_switch",
        "agent.version.rollout.rollout_feature",
        "agent.version.rollout.version_trial",
    ),
    # The safety path ends here, so it cannot depend on the next two layers.
    "reports": ("agent.reporting",),
    "optional features": ("agent.features", "agent.features.notifications"),
    "agent entry point": ("agent.loader",),
    "command utilities": ("deploy", "deploy.util"),
    "programs that are sent to a node": ("deploy.node_programs",),
    "cluster settings and plan": ("deploy.cluster",),
    "releases and stored state": (
        "deploy.release",
        "deploy.review",
        "deploy.review.project",
        "deploy.cloud_init",
        "deploy.state_dir",
    ),
    "status: reading": ("deploy.status", "deploy.status.reading"),
    "status: explaining": ("deploy.status.explaining",),
    "status: judging": ("deploy.status.judging", "deploy.review.cluster"),
    "status: history": ("deploy.status.history",),
    "publishing a release": ("deploy.publishing",),
    "back ends": ("deploy.azure", "deploy.azure.hints", "deploy.lab", "deploy.lab.variants"),
    "display": ("deploy.display",),
    "workflows: access to the nodes": ("deploy.operations", "deploy.operations.nodes"),
    "workflows: Azure": ("deploy.operations.azure",),
    "workflows: any change": ("deploy.operations.change",),
    "workflows: the lab": ("deploy.operations.lab",),
    "workflows: one task each": TASK_FOLDERS,
    "commands": ("deploy.cli",),
    "acceptance test": ("deploy.prove",),
    "command entry points": ("deploy.root_command", "deploy.__main__", "deploy.command"),
}
"""The layers, from the bottom up. A module may import from its own layer and from lower ones.

A module that is not listed belongs to the layer of its package.
"""

FIRST_UI_LAYER = "display"
"""The lowest layer that may print, prompt or parse arguments."""


MODULES = {
    get_module_name(path): path
    for folder in ("agent", "deploy")
    for path in sorted(CHECKOUT.glob(f"{folder}/**/*.py"))
}


@cache
def read_imports(name):
    return find_imports(parse_file(MODULES[name]))


def find_dependencies(name, imports):
    """Return the project modules that a module with these imports depends on."""
    found = imports & MODULES.keys()
    packages = map(list_parent_packages, (name, *found))
    return found.union(*packages) - {name}


def find_layer(name):
    """Return the index of the layer that lists the module or its package."""
    numbers = {module: n for n, modules in enumerate(LAYERS.values()) for module in modules}
    package = name.rpartition(".")[0]
    known = name in numbers or package in numbers.keys() - {"agent", "deploy"}
    assert known, f"{name} is in no layer"
    return numbers[name] if name in numbers else numbers[package]


# ---- Imports


def test_there_are_no_import_cycles():
    dependencies = {name: find_dependencies(name, read_imports(name)) for name in MODULES}
    try:
        order = [*TopologicalSorter(dependencies).static_order()]
    except CycleError as cycle:
        pytest.fail(" -> ".join(cycle.args[1]))
    assert set(order) == MODULES.keys()


def test_voting_rules_do_not_import_full_election_state():
    """This lets the type checker keep ranking fields out of the vote rules."""
    assert "agent.protocol.state.SafetyState" in read_imports("agent.rules.votes")
    assert "agent.protocol.state.ElectionState" not in read_imports("agent.rules.votes")


def test_dependency_scan_finds_local_and_dynamic_imports():
    code = """
import deploy.util.files
def later():
    from deploy.lab import cloud_services
    return importlib.import_module("deploy.operations.azure.workflows")
"""
    assert find_dependencies("deploy.root_command", find_imports(ast.parse(code))) == {
        "deploy",
        "deploy.util",
        "deploy.util.files",
        "deploy.lab",
        "deploy.lab.cloud_services",
        "deploy.operations",
        "deploy.operations.azure",
        "deploy.operations.azure.workflows",
    }


@pytest.mark.parametrize("name", MODULES)
def test_module_respects_import_layers(name):
    """Modules below the display layer must also not import click or rich."""
    dependencies = find_dependencies(name, read_imports(name))
    assert [other for other in dependencies if find_layer(other) > find_layer(name)] == []
    if find_layer(name) < [*LAYERS].index(FIRST_UI_LAYER):
        roots = {imported.partition(".")[0] for imported in read_imports(name)}
        assert roots.isdisjoint({"click", "rich"})


@pytest.mark.parametrize("name", [name for name in MODULES if name.startswith(TASK_FOLDERS)])
def test_task_imports_no_other_task(name):
    tasks = find_dependencies(name, read_imports(name)).intersection(TASK_FOLDERS)
    assert [task for task in tasks if not name.startswith(task)] == []


@pytest.mark.parametrize("name", [name for name in MODULES if ".operations.publish." in name])
def test_publish_does_not_import_the_lab(name):
    dependencies = find_dependencies(name, read_imports(name))
    assert dependencies.isdisjoint({"deploy.lab", "deploy.operations.lab"})


def test_only_one_module_signs_and_uploads_releases():
    """Any other caller would bypass the rules for all releases, such as the upgrade guard."""
    function = "deploy.release.site_releases.publish_release"
    assert [name for name in MODULES if function in read_imports(name)] == ["deploy.publishing"]


@pytest.mark.parametrize("package", ["deploy/operations", "deploy/status"])
def test_each_module_of_a_large_package_is_in_a_folder(package):
    assert [path.name for path in CHECKOUT.glob(f"{package}/*.py")] == ["__init__.py"]


@pytest.mark.parametrize("name", [name for name in MODULES if name.startswith("agent.rules.")])
def test_election_rules_import_no_io_modules(name):
    """The rules only decide, so they use no clock, file or network."""
    others = {imported for imported in read_imports(name) if not imported.startswith("agent")}
    roots = {imported.partition(".")[0] for imported in others}
    assert roots <= {
        "collections",
        "dataclasses",
        "logging",
        "enum",
        "hashlib",
        "math",
        "shlex",
        "typing",
    }


@pytest.mark.parametrize("name", [name for name in MODULES if "node_programs." in name])
def test_node_program_imports_only_what_a_node_can_run(name):
    sent = ("agent", "deploy.node_programs")
    others = {imported for imported in read_imports(name) if not imported.startswith(sent)}
    assert {imported.partition(".")[0] for imported in others} <= sys.stdlib_module_names
    assert "agent.loader" not in read_imports(name)


# ---- Defaults


def test_cli_and_agent_have_same_default_settings(tmp_path):
    period = Settings.period_seconds
    look = Settings.look_seconds
    pause = Settings.pause_seconds
    without = read_agent_settings(tmp_path / "loader.conf")
    assert without.timing.period_seconds == period
    assert without.peer_address == Settings.peer_address
    assert without.timing.look_seconds == choose_default_cycle_seconds(period) == look
    assert without.timing.pause_seconds == pause
    assert without.bootstrap_url == ""
    assert without.scheduled_events is True
