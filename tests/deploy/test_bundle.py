"""The agent's modules as one file: all of them, always the same, and what a release brings."""

import ast
import re
import subprocess
import sys
from collections import Counter

import pytest

from agent import __version__
from agent.update.embedded_files import EMBEDDED_FILES
from deploy.cluster.plan import Probe
from deploy.release.bundle import DISK_ENTRY_MODULE, bundle_modules
from deploy.release.edit import build_agent
from deploy.util.checkout import CHECKOUT_DIR
from tests.deploy.test_import_layers import list_defined_names
from tests.support.packaging import run_command

SOURCE = build_agent().decode()
DISK_SOURCE = bundle_modules(CHECKOUT_DIR, DISK_ENTRY_MODULE)
AGENT = CHECKOUT_DIR / "agent"
FILES = {path.relative_to(AGENT).as_posix(): path for path in AGENT.glob("**/*.py")}
MODULES = {
    name: ast.parse(path.read_text())
    for name, path in FILES.items()
    if not name.endswith("/__init__.py")  # which only says what is in that folder
}
DISK_MODULES = {name: MODULES.pop(name) for name in [*MODULES] if name.startswith("disk/")}
for name in ("scripts/download.py", "scripts/port.py"):  # programs that need no other module
    del MODULES[name]
TEXTS = EMBEDDED_FILES | {"disk.py": DISK_SOURCE}
MODULES["update/embedded_files.py"] = ast.parse(f"'The texts themselves'\nEMBEDDED_FILES = {TEXTS!r}")
PROGRAMS = (SOURCE, MODULES), (DISK_SOURCE, DISK_MODULES)


def statements(code):
    """All that it does or defines, but for its docstring and imports."""
    nodes = code.body[1:]
    return [ast.dump(node) for node in nodes if not isinstance(node, ast.Import | ast.ImportFrom)]


def test_each_module_is_in_the_one_file_once_and_whole():
    headings = re.findall(r"^# -+ agent/([\w/]+\.py)$", SOURCE, re.M)
    assert sorted(headings) == sorted([*MODULES, *DISK_MODULES])
    assert headings[-1] == "loader.py"
    for source, modules in PROGRAMS:
        expected = [each for code in modules.values() for each in statements(code)]
        assert sorted(statements(ast.parse(source))) == sorted(expected)


@pytest.mark.parametrize(("source", "modules"), PROGRAMS, ids=["loader.py", "disk.py"])
def test_no_two_modules_define_one_name_nor_one_that_another_imports_and_none_lacks_one(
    source, modules
):
    found = Counter(name for code in modules.values() for name in list_defined_names(code.body))
    assert "main" in found
    assert [name for name, count in found.items() if count > 1] == []
    imports = [
        node for node in ast.parse(source).body if isinstance(node, ast.Import | ast.ImportFrom)
    ]
    assert found.keys().isdisjoint(each.name for node in imports for each in node.names)
    words = ["check", "--isolated", "--no-cache", "--select", "F", "-"]
    command = [sys.executable, "-m", "ruff", *words]
    ran = subprocess.run(command, input=source, capture_output=True, text=True, check=False)
    assert (ran.returncode, ran.stdout) == (0, "All checks passed!\n"), ran.stderr


def test_the_verb_prints_what_a_release_brings_to_the_byte():
    seed = {"PYTHONHASHSEED": "1"}  # Python orders sets by it, here by another one
    assert (
        run_command(sys.executable, "-m", "deploy", "agent", folder=CHECKOUT_DIR, **seed) == SOURCE
    )


def test_in_a_checkout_a_bare_python_says_what_the_agent_is_and_starts_none():
    def told(*words):
        command = [sys.executable, "-I", "-S", "-B", str(CHECKOUT_DIR / "agent/loader.py"), *words]
        ran = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
        return ran.returncode, ran.stdout + ran.stderr

    assert told("--version") == (0, f"{__version__}\n")
    assert told("--help")[1].startswith("The cluster's agent")
    code, said = told()
    assert (code, "lab up" in said) == (2, True)


PROBED_IN = (
      "agent/util/paths.py",  # the agent makes it,
    "agent/scripts/stop.sh",  # the keeper removes it,
    "agent/templates/apache.conf",  # and Apache refuses it by itself
    "agent/templates/index.html",
    "agent/features/apache_check.py",
    "deploy/status/cluster_view.py",
    "deploy/operations/availability_sampler.py",
)


@pytest.mark.parametrize("file", PROBED_IN)
def test_the_path_that_the_load_balancer_asks_for_is_the_same_in(file):
    path = Probe.path
    assert path.strip("/") in (CHECKOUT_DIR / file).read_text(), (
        f"{file} has another path than {path}"
    )
