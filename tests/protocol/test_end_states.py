"""The command that shows that two checkouts behave alike, on a copy of this one."""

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
"""The first one whose markers are written as pages, and whose periods cost little."""


def copied(directory, found, replaced):
    """This checkout's agent and simulator, with one text of the agent replaced."""
    for name in ("agent", "systemd", "tests/protocol", "tests/support"):
        shutil.copytree(CHECKOUT / name, directory / name)
    (directory / "deploy/release").mkdir(parents=True)
    shutil.copy(CHECKOUT / "deploy/release/bundle.py", directory / "deploy/release")
    sources = {path: path.read_text() for path in (directory / "agent").glob("**/*.py")}
    assert any(found in source for source in sources.values())
    for path, source in sources.items():
        path.write_text(source.replace(found, replaced))
    return directory


def end_states(checkout, hours):
    program = CHECKOUT / "tests/protocol/end_states.py"
    argv = [sys.executable, "-B", program, checkout, "--seeds", str(SEED), "--hours", str(hours)]
    return subprocess.check_output(argv, cwd=checkout, text=True).splitlines()


def test_another_name_in_the_agent_changes_no_end_state(tmp_path):
    other = copied(tmp_path, "ACTIVE_TIER_BY_PASSIVE_TIER", "ANOTHER_NAME")
    assert end_states(other, 0.05) == end_states(CHECKOUT, 0.05)


def test_another_rule_in_the_agent_shows_with_seed_and_node(tmp_path):
    other = copied(tmp_path, "max(0.1, look_seconds / 80)", "max(0.15, look_seconds / 80)")
    differing = {*end_states(other, 0)} - {*end_states(CHECKOUT, 0)}
    assert any(line.startswith(f"seed {SEED}, 3 nodes: node1 ") for line in differing)
