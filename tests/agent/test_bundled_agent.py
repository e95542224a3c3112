"""Tests for the agent as a single file."""

import hashlib
import json
import subprocess
import sys

import pytest

from agent.update.packing import pack_program
from agent.update.render_files import render_node_files
from tests.agent.support.agent_source import SOURCE, insert_after_definition


@pytest.mark.slow
def test_agent_runs_from_source_text_without_file_path(open_node):
    world = open_node(period=20, real_clock=True)
    run_it = f"exec(open({str(world.paths.agent_file)!r}).read())"
    # As at Python's prompt, there is no `__file__`.
    result = subprocess.run(
        [sys.executable, "-c", run_it], capture_output=True, text=True, check=True
    )
    assert result.stdout == f"{world.format_role_line()}\n"
    assert result.stderr == ""
    assert world.is_active


@pytest.mark.slow
def test_self_check_fails_if_a_module_of_another_program_does_not_load(world):
    def run_self_check(source):
        world.paths.agent_file.write_text(world.localize_agent(source))
        command = [sys.executable, "-B", world.paths.agent_file, "--self-check"]
        return subprocess.run(command, capture_output=True, text=True, check=False)

    assert run_self_check(SOURCE).returncode == 0
    result = run_self_check(insert_after_definition(SOURCE, "NvmeDisk", "raise KeyError('here')"))
    assert result.returncode == 1
    assert "KeyError: 'here'" in result.stderr


@pytest.mark.slow
def test_built_agent_installs_the_same_files_as_its_modules(world):
    code = """import json, loader
from agent.update.render_files import render_node_files
print(json.dumps(render_node_files(20, 8080, "http://site", ["node1"])))"""
    command = [sys.executable, "-B", "-c", code]
    output = subprocess.check_output(command, cwd=world.paths.config_dir)
    assert json.loads(output) == render_node_files(20, 8080, "http://site", ["node1"])


@pytest.mark.parametrize("is_rolled_back", [False, True])
def test_agent_notices_a_rollback_that_happens_while_it_loads(tmp_path, is_rolled_back):
    """Otherwise the failed agent would take the restored file for its own, and keep running."""
    restored = pack_program("agent/loader.py")
    failed = restored.replace("\ndef record_good_trial_run(", "\n\ndef record_good_trial_run(")
    on_disk = tmp_path / "loader.py"
    on_disk.write_text(restored if is_rolled_back else failed)
    ask = (
        "import pathlib, sys; names = {'__name__': 'loader'}; exec(sys.stdin.read(), names);"
        " print(names['identify_running_build'](pathlib.Path(sys.argv[1])))"
    )
    command = [sys.executable, "-c", ask, on_disk]
    build = subprocess.check_output(command, input=failed, text=True, cwd=tmp_path).strip()
    assert build == ("" if is_rolled_back else hashlib.sha256(failed.encode()).hexdigest()[:12])
