"""Test the installation of a version on a node whose agent is older or newer than that version."""

import json
import os
import pickle
import subprocess
import sys
from types import SimpleNamespace

import pytest

from agent.features.waived_refusals import WaivedRefusalsFeature
from agent.util.paths import Paths
from agent.version.install.description import (
    DESCRIPTION_NAME,
    EXIT_EXPLAINED,
    INSTALLER_NAME,
    REVISION,
)
from agent.version.install.units import CHECK_PROGRAM_PATH, CHECK_TEXT_PATH, get_drop_in_path
from deploy.release.edit import build_agent
from deploy.release.version_content import INSTALLER_STUB
from tests.agent.support.disk_nodes import boot_disk_nodes
from tests.agent.support.installer_node import InstallerNode
from tests.support.released import RELEASES, extract_release

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(os.getuid() != 0, reason="needs root to mount"),
]

TABLE = 'units = ["mariadb"]\ndirectories = ["/var/lib/mysql"]\ncheck = "touch /run/checked"'
FIRST_DESCRIPTION = {
    "packages": [],
    "units": ["mariadb.service"],
    "directories": ["/var/lib/mysql"],
    "check": "touch /run/checked",
    "files": {},
    "archives": {},
    "script": "",
    "uses_apache": False,
    "needs_port_80": False,
    "silence_seconds": 15,
    "local_directories": [],
    "parts": {},
    "build_id": "0123456789abcdef",
    "revision": 1,
}
"""Published versions have this description, so do not edit it to make a test pass."""
DUMP_VERSION = """
import pathlib, pickle, sys
from deploy.cluster.settings import load_settings
from deploy.release.application import build_application_files

settings = load_settings(pathlib.Path(sys.argv[1]), {})
pickle.dump(dict(build_application_files(settings)), sys.stdout.buffer)
"""
RELEASED_AGENT = "import sys; print('Usage:', file=sys.stderr); sys.exit(2)"
"""This is how the agent of 0.18.0 answers a command that it does not have."""


@pytest.fixture
def node(tmp_path):
    with boot_disk_nodes(tmp_path) as pair:
        yield InstallerNode(pair[0], tmp_path)


def make_version(**changes):
    description = json.dumps(FIRST_DESCRIPTION | changes).encode()
    return {INSTALLER_NAME: INSTALLER_STUB, DESCRIPTION_NAME: description}


def go_back_to_released_agent(node, published_agent=RELEASED_AGENT):
    node.shell("rm /etc/bootstrap/service-installer.py /etc/bootstrap/service-check.py")
    node.write("/etc/bootstrap/releases/7/loader.py", published_agent)


def run_service_check(node):
    return node.shell(f"python3 -I {CHECK_PROGRAM_PATH} wait {CHECK_TEXT_PATH} 15 /run/record")


def assert_installed_and_checked(node):
    node.get_path("/run/checked").unlink(missing_ok=True)
    assert "PartOf=active.target" in node.read(get_drop_in_path("mariadb.service"))
    run_service_check(node)
    assert node.get_path("/run/checked").exists()


def test_description_of_the_first_revision_can_be_installed(node):
    node.install_version(make_version())
    assert_installed_and_checked(node)


def test_version_from_0_18_0_can_be_installed_before_and_after_a_newer_one(node, tmp_path):
    released = tmp_path / "released"
    extract_release(RELEASES["0.18.0"], released)
    config = tmp_path / "cluster.toml"
    config.write_text(f"disk_gib = 1\n[service]\n{TABLE}\n")
    command = [sys.executable, "-c", DUMP_VERSION, config]
    old_version = pickle.loads(subprocess.check_output(command, cwd=released))  # noqa: S301
    assert "service-check.py" in old_version
    for version in (old_version, make_version(), old_version):
        node.install_version(version)
        assert_installed_and_checked(node)


def test_new_agent_changes_the_check_without_an_installation(node):
    node.install(TABLE)
    node.write("/etc/bootstrap/service-check.py", "print('the newer check')")
    assert run_service_check(node) == "the newer check"


def test_node_that_lacks_the_published_agent_uses_its_installer(node):
    node.write("/run/loader.py", build_agent().decode())
    # The agent needs `requests`, which this computer's own Python may lack.
    command = [sys.executable, "/run/loader.py"]
    start = f"import subprocess, sys; subprocess.run({command!r} + sys.argv[1:])"
    go_back_to_released_agent(node, published_agent=start)
    node.install(TABLE)
    assert_installed_and_checked(node)


def test_node_still_checks_and_installs_after_the_agent_has_gone_back(node):
    node.install(TABLE)
    go_back_to_released_agent(node)
    assert_installed_and_checked(node)
    node.get_path(get_drop_in_path("mariadb.service")).unlink()
    node.install(TABLE)
    assert_installed_and_checked(node)


def test_first_installation_is_resumed_after_the_agent_has_gone_back(node):
    script = {"setup.sh": "#!/bin/sh\ntest -e /run/repaired\n"}
    assert node.refuse(TABLE, script, 'setup = ["setup.sh"]').code == "setup_script_failed"
    go_back_to_released_agent(node)
    node.write("/run/repaired")
    node.install(TABLE, script, 'setup = ["setup.sh"]')
    assert_installed_and_checked(node)


@pytest.mark.parametrize("changes", [{"revision": REVISION + 1}, {"future_key": True}])
def test_installer_leaves_a_newer_description_to_the_published_agent(node, changes):
    node.install_version(make_version(**changes), code=EXIT_EXPLAINED)
    assert "publish --config" in node.read("/etc/bootstrap/setup.problem")

    newer_agent = f"open({INSTALLER_NAME!r}, 'w').write('print(1234)')"
    node.write("/etc/bootstrap/releases/7/loader.py", newer_agent)
    assert node.install_version(make_version(**changes)) == "1234"
    assert not node.get_path(get_drop_in_path("mariadb.service")).exists()


def test_forgotten_directory_refuses_a_new_version_but_only_warns_of_a_proven_one(node):
    node.shell("install -d -o mysql /var/lib/forgotten")
    assert node.refuse(TABLE).code == "directory_unlisted"

    node.shell("cd /etc/bootstrap; cp setup.sha256 setup.proven")
    node.install(TABLE)
    assert_installed_and_checked(node)
    feature = SimpleNamespace(paths=Paths(str(node.root)))
    [warning] = WaivedRefusalsFeature.find_warnings(feature)
    assert warning.code == "version_would_be_refused"
    assert "/var/lib/forgotten" in warning.message

    assert node.refuse(f"{TABLE}\nsilence_seconds = 30").code == "directory_unlisted"
