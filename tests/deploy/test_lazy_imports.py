"""A command imports only what it uses, and names a package that it needs but lacks."""

import json
import subprocess
import sys

import pytest

from tests.deploy.support import fake_nodes
from tests.deploy.support.cli import CHECKOUT, WINDOWS, assert_one_line_error

cluster = fake_nodes.cluster

SLOW_PACKAGES = ("azure", "importlib.metadata", "matplotlib", "requests", "yaml")
LIST_MODULES = "import json; print(json.dumps([*sys.modules]))"
RUN_COMMAND = "from deploy.__main__ import main; code = main()"


def run_python(code, *words):
    argv = [sys.executable, "-c", f"import sys; {code}", *map(str, words)]
    return subprocess.run(argv, cwd=CHECKOUT, capture_output=True, check=False)


def find_imported(prefixes, code, *words):
    """Run code, and return those imported modules that begin with one of the prefixes."""
    result = run_python(f"{code}; {LIST_MODULES}", *words)
    assert (result.returncode, result.stderr) == (0, b"")
    return [
        name for name in json.loads(result.stdout.splitlines()[-1]) if name.startswith(prefixes)
    ]


@pytest.mark.parametrize("option", ["--help", "--version"])
def test_help_and_version_import_no_command(option):
    unused = ("deploy.cli", "deploy.cluster", "deploy.operations", "rich", *SLOW_PACKAGES)
    assert find_imported(unused, RUN_COMMAND, option) == []


def test_status_imports_nothing_that_changes_a_cluster(cluster):
    unused = (
        "deploy.cli.azure",
        "deploy.lab.",
        "deploy.operations",
        "deploy.release.site_releases",
    )
    words = ("status", "--cluster", cluster.state)
    assert find_imported((*unused, *SLOW_PACKAGES), RUN_COMMAND, *words) == []


@pytest.mark.slow
@pytest.mark.parametrize("environment", [{}, WINDOWS], ids=["Linux", "Windows"])
def test_every_command_loads_without_slow_or_optional_packages(monkeypatch, environment):
    for name, value in environment.items():
        monkeypatch.setenv(name, value)
    code = "from deploy.root_command import root_command; list(root_command.commands.values())"
    preloaded = find_imported(SLOW_PACKAGES, "pass")
    assert find_imported(SLOW_PACKAGES, code) == preloaded


@pytest.mark.slow
@pytest.mark.parametrize(
    ("package", "words", "target"),
    [
        ("azure", "azure plan --config missing.toml", f"{CHECKOUT}[azure]"),
        ("azure", "azure prove", f"{CHECKOUT}[azure]"),
        ("rich", "status", f"{CHECKOUT}`"),
    ],
)
def test_missing_package_is_named_with_the_way_to_install_it(package, words, target):
    code = f"sys.modules[{package!r}] = None; {RUN_COMMAND}; sys.exit(code)"
    assert_one_line_error(run_python(code, *words.split()), f"package {package}", target)
