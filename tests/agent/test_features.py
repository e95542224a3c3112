"""Test that adding or removing a feature takes one file and two lines of `loader.py`."""

import re
import shutil

import pytest

from agent.loader import FEATURES
from agent.runtime.feature import FitnessCheck
from agent.update.packing import pack_program
from deploy.util.checkout import CHECKOUT_DIR

AWAY_FEATURE = '''"""An administrator works on this machine."""

from agent.runtime.feature import Feature
from agent.protocol.context import ClusterContext
from agent.util.reason import Reason


class Away(Feature):
    """As long as /etc/bootstrap/away exists."""

    def before_cycle(self, context: ClusterContext) -> ClusterContext:
        """Others should serve."""
        is_away = (self.paths.config_dir / "away").exists()
        why = Reason(None, "somebody works on it") if is_away else None
        problems = context.problems._replace(avoid_reason=context.problems.avoid_reason or why)
        return context._replace(problems=problems)
'''


@pytest.mark.slow
def test_agent_runs_with_custom_feature_in_place_of_built_in_ones(world, tmp_path):
    for directory in ("agent", "systemd"):
        shutil.copytree(CHECKOUT_DIR / directory, tmp_path / directory)
    program = tmp_path / "agent/loader.py"
    text = program.read_text()
    features = re.findall(r"^from (agent\.(?:features|fitness)\.[\w.]+) import (\w+)\n", text, re.M)
    assert len(features) > 3
    for module, name in features:
        (tmp_path / f"{module.replace('.', '/')}.py").unlink()
        text, lines = re.subn(rf"^(from .* import |    ){name},?\n", "", text, flags=re.M)
        assert lines == 2
    (tmp_path / "agent/features/away.py").write_text(AWAY_FEATURE)
    text = text.replace("\nfrom agent.", "\nfrom agent.features.away import Away\nfrom agent.", 1)
    text, replaced = re.subn(r"^FEATURES\b.*\(\n", r"\g<0>    Away,\n", text, flags=re.M)
    assert replaced == 1
    program.write_text(text)
    world.start_as_passive()
    world.set_peer_active("node2")
    world.paths.agent_file.write_text(
        world.localize_agent(pack_program("agent/loader.py", tmp_path))
    )
    (world.paths.config_dir / "away").touch()
    assert world.run().code == 0
    assert "somebody works on it" in world.read_status()["reason"]


def test_every_feature_is_listed_in_the_loader():
    """A module that `loader.py` does not import is not bundled, so its feature would never run."""
    sources = CHECKOUT_DIR.glob("agent/**/*.py")
    pattern = r"^class (\w+)\((?:Feature|FitnessCheck|PeriodicCheck)\):"
    defined = {name for path in sources for name in re.findall(pattern, path.read_text(), re.M)}
    listed = {feature.__name__ for feature in FEATURES}
    assert defined - {"FitnessCheck", "PeriodicCheck"} == listed, (
        "list each feature in FEATURES in agent/loader.py"
    )


def test_only_the_fitness_checks_and_the_rollout_can_demote_the_node():
    for feature in FEATURES:
        is_on_safety_path = feature.__module__.startswith(("agent.fitness.", "agent.version."))
        assert issubclass(feature, FitnessCheck) == is_on_safety_path
