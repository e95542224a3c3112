"""Test end_states.py, which compares the behaviour of two checkouts."""

import itertools
import shutil
import subprocess
import sys
from pathlib import Path

from tests.protocol.simulator.conditions import conditions_of

CHECKOUT = Path(__file__).resolve().parents[2]
SEED = next(
    seed
    for seed in itertools.count(1)
    if (conditions := conditions_of(seed)).pages and conditions.period_seconds == 2
)
"""The first seed that writes markers as pages and has a short period."""


def copy_checkout(directory, original, replacement):
    """Copy the agent and the simulator, and replace a text in the agent."""
    for name in ("agent", "systemd", "tests/protocol", "tests/support"):
        shutil.copytree(CHECKOUT / name, directory / name)
    sources = {path: path.read_text() for path in (directory / "agent").glob("**/*.py")}
    assert any(original in source for source in sources.values())
    for path, source in sources.items():
        path.write_text(source.replace(original, replacement))
    return directory


def run_end_states(checkout, hours):
    program = CHECKOUT / "tests/protocol/end_states.py"
    argv = [sys.executable, "-B", program, checkout, "--seeds", str(SEED), "--hours", str(hours)]
    return subprocess.check_output(argv, cwd=checkout, text=True).splitlines()


def test_renaming_a_constant_does_not_change_simulation_results(tmp_path):
    other = copy_checkout(tmp_path, "ACTIVE_TIER_BY_PASSIVE_TIER", "ANOTHER_NAME")
    assert run_end_states(other, 0.05) == run_end_states(CHECKOUT, 0.05)


def test_changing_agent_timing_changes_simulation_results(tmp_path):
    other = copy_checkout(tmp_path, "max(0.1, look_seconds / 80)", "max(0.15, look_seconds / 80)")
    differing = {*run_end_states(other, 0)} - {*run_end_states(CHECKOUT, 0)}
    assert any(line.startswith(f"seed {SEED}, 3 nodes: node1 ") for line in differing)
