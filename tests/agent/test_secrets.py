"""Test how the agent treats application versions that differ only in their secrets."""

import pytest

from agent.config.installed_secrets import SECRET_NAMES_FILE, SECRETS_FAILURE_PREFIX
from tests.agent import test_application_update
from tests.agent.test_application_update import (
    OLD,
    adopt_application,
    list_setup_starts,
    run_and_read_progress,
)

pytestmark = pytest.mark.slow

FILES = f"{OLD}\n{'0' * 64}  {SECRET_NAMES_FILE}"

world = test_application_update.world


@pytest.fixture
def config_dir(world):
    """Return the directory of a node that has begun to set up a version with another secret."""
    world.paths.setup_checksums.write_text(f"{FILES}\n")
    (world.paths.config_dir / "secrets.version").write_text("0a0a0a0a\n")
    adopt_application(world, FILES)
    for _ in range(3):
        run_and_read_progress(world)
    return world.paths.config_dir


def test_application_is_reinstalled_if_only_its_secrets_changed(world, config_dir):
    assert list_setup_starts(world)
    assert (config_dir / "setup.version").read_text() == "0b0b0b0b\n"
    assert run_and_read_progress(world)[0] == ""
    assert world.read_codes("application_due")[0] == "application_set_up"
    assert "setup_failed" not in world.read_codes("application_due")
    (config_dir / "secrets.version").write_text("0b0b0b0b\n")
    (config_dir / "setup.done").touch()
    assert run_and_read_progress(world)[0] == ""
    assert world.read_codes("application_due") == ["application_on_trial"]


def test_application_install_is_repeated_if_new_secrets_are_missing(world, config_dir):
    """The setup.sh of an older release ignores secrets."""
    (config_dir / "setup.done").touch()
    assert run_and_read_progress(world)[0] == ""
    assert world.read_codes("application_due")[0] == "application_set_up"
    assert "setup_failed" not in world.read_codes("application_due")
    assert not (config_dir / "setup.done").exists()


def test_failure_to_install_secrets_is_reported_with_its_remedy(world, config_dir):
    failure = f"{SECRETS_FAILURE_PREFIX}/etc/credstore/tls.key exists: move it away"
    (config_dir / "setup.failed").write_text(f"{failure}\n")
    version, progress = run_and_read_progress(world)
    assert version == ""
    assert failure in progress
    assert world.read_codes("application_due") == ["application_set_up", "setup_failed"]
    assert world.read_marker_for("node1").application_error == failure
