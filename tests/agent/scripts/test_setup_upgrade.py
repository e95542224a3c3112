"""Test that setup.py and the shell script of 0.9.0 continue each other's installations."""

import signal

import pytest

from tests.agent.scripts.test_setup import Node, make_version
from tests.agent.scripts.test_setup_secrets import FIRST, SECOND, SecretsNode
from tests.support.http_server import open_web_servers
from tests.support.released import read_released_file

pytestmark = pytest.mark.slow


@pytest.fixture
def site():
    with open_web_servers() as web:
        yield web.site("127.0.0.1")


def use_released_script(node):
    """Make the node install with the setup.sh of 0.9.0."""
    script = read_released_file("8edd5820", "agent/scripts/setup.sh")
    (node.etc / "released.sh").write_text(script.replace("/etc/bootstrap", str(node.etc)))
    node.command = ["sh", str(node.etc / "released.sh")]


def read_state(node):
    """Return what an installation leaves in /etc, apart from the programs and the fakes' logs."""
    paths = [*node.etc.glob("setup.*"), *node.etc.parent.glob("systemd/**/*")]
    return {
        str(path.relative_to(node.root)): path.is_file()
        and (path.stat().st_mode, path.read_bytes())
        for path in paths
        if path.suffix not in (".py", ".sh")
    }


def test_each_attempt_leaves_the_same_files_as_the_released_script(tmp_path, site):
    current = Node(tmp_path / "current", site)
    released = Node(tmp_path / "released", site)
    use_released_script(released)
    for node in (current, released):
        node.install_version(make_version("old.service", "web.service"))
    for version in (
        make_version("failing.service", text="echo no such package\n", code=3),
        make_version("killed.service", text="kill -KILL 0\n"),
        make_version("web.service", "new.service"),
    ):
        for node in (current, released):
            node.switch_version(version)
            node.run_setup()
        assert read_state(current) == read_state(released)
    assert current.is_done


@pytest.mark.parametrize("is_upgrade", [True, False], ids=["upgrade", "rollback"])
def test_interrupted_attempt_is_finished_by_the_other_version(tmp_path, site, is_upgrade):
    node = Node(tmp_path, site)
    current_command = node.command
    if is_upgrade:
        use_released_script(node)
    node.install_version(make_version("old.service", "web.service"))
    node.switch_version(make_version("new.service", text="kill -KILL 0\n"))
    assert node.run_setup().code == -signal.SIGKILL
    node.command = current_command
    if not is_upgrade:
        use_released_script(node)
    node.install_version(make_version("web.service"))
    assert node.enabled_units == ["web.service"]
    assert node.dropped_units == ["new.service", "old.service"]


def test_released_script_that_outlives_an_update_still_installs_secrets(tmp_path, site):
    node = SecretsNode(tmp_path, site)
    use_released_script(node)
    node.boot(FIRST)
    assert node.read_secrets() == FIRST
    node.select_version(SECOND)
    node.store_release(FIRST)
    node.assert_refused(node.run_setup(), "release_missing")
    assert node.read_secrets() == FIRST


def test_path_of_the_released_unit_starts_the_current_program(tmp_path, site):
    node = Node(tmp_path, site)
    node.command = ["sh", str(node.etc / "setup.sh")]
    node.install_version(make_version("web.service"))
    assert node.enabled_units == ["web.service"]
