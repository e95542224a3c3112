"""Tests for the agent as a single file."""

import ast
import subprocess
import sys

import pytest

from tests.agent.support.loader import SOURCE


@pytest.mark.slow
def test_agent_runs_from_source_text_without_file_path(open_node):
    world = open_node(period=20, real_clock=True)
    run_it = f"exec(open({str(world.paths.agent_file)!r}).read())"
    result = subprocess.run(
        [sys.executable, "-"], input=run_it, capture_output=True, text=True, check=True
    )
    assert result.stdout == f"{world.format_role_line()}\n"
    assert result.stderr == ""
    assert world.is_active


def test_agent_imports_only_standard_library_and_requests():
    tree = ast.parse(SOURCE)
    names = set()
    for node in ast.walk(tree):
        if isinstance(node, ast.Import):
            names |= {alias.name.partition(".")[0] for alias in node.names}
        elif isinstance(node, ast.ImportFrom):
            names.add((node.module or "").partition(".")[0])
    of_checkout = {"agent"}  # The bundle imports this only to detect a checkout.
    assert names - sys.stdlib_module_names - of_checkout == {"requests", "urllib3"}
