"""Check that an upgrade of the command rolls out no new version of an unchanged project.

A release that raises the revision of the description must say so in its upgrade notes.
"""

import os
import shutil
import subprocess
import sys

import pytest

from tests.agent.support.agent_source import replace_once
from tests.support.packaging import CHECKOUT
from tests.support.released import PREVIOUS_RELEASE, extract_release

EXAMPLES = ("billing", "container", "mariadb", "postgresql", "sftp", "shop")
PRINT_VERSIONS = """
from pathlib import Path
from deploy.cluster.settings import load_settings
from deploy.release.version_content import build_version_files
from deploy.release.version_encryption import build_published_version

for config in sorted(Path.cwd().glob("*/cluster.toml")):
    settings = load_settings(config, {})
    secrets = {Path(name).name: Path(name).read_bytes() for name in settings.secrets}
    files = build_version_files(settings)
    print(config.parent.name, build_published_version(files, secrets, None, Path("key")).version)
"""


def run_python(checkout, directory, *arguments):
    environment = os.environ | {"PYTHONPATH": str(checkout)}
    command = [sys.executable, *arguments]
    return subprocess.check_output(command, cwd=directory, env=environment, text=True)


@pytest.mark.slow
def test_changed_installer_makes_a_new_agent_and_only_a_revision_makes_a_new_version(tmp_path):
    upgraded = tmp_path / "upgraded"
    for name in ("agent", "deploy", "systemd"):
        shutil.copytree(CHECKOUT / name, upgraded / name)
    (tmp_path / "key").write_text("ab" * 32)
    (tmp_path / "shop").mkdir()
    (tmp_path / "shop/cluster.toml").write_text('[service]\nunits = ["shop"]\ncheck = "true"\n')
    version = run_python(CHECKOUT, tmp_path, "-c", PRINT_VERSIONS)
    assert version.startswith("shop ")

    for name in ("installer", "service_check"):
        with (upgraded / f"agent/version/install/{name}.py").open("a") as file:
            file.write(f"NEW_IN_{name.upper()} = 1\n")
    agent = run_python(upgraded, tmp_path, "-m", "deploy", "agent")
    assert "NEW_IN_INSTALLER" in agent
    assert "NEW_IN_SERVICE_CHECK" in agent
    assert run_python(upgraded, tmp_path, "-c", PRINT_VERSIONS) == version

    source = upgraded / "agent/version/install/description.py"
    source.write_text(replace_once(source.read_text(), "\nREVISION = ", "\nREVISION = 1 + "))
    assert run_python(upgraded, tmp_path, "-c", PRINT_VERSIONS) != version


@pytest.mark.slow
@pytest.mark.xfail(strict=True, reason="this release has the first revision")
def test_projects_from_init_of_the_previous_release_keep_their_versions(tmp_path):
    released = tmp_path / "released"
    extract_release(PREVIOUS_RELEASE, released, "docs/applications")
    (tmp_path / "key").write_text("ab" * 32)
    for name in EXAMPLES:
        (tmp_path / name).mkdir()
        run_python(released, tmp_path / name, "-m", "deploy", "init", name)
    versions = run_python(released, tmp_path, "-c", PRINT_VERSIONS).splitlines()
    assert len(versions) == len(EXAMPLES)
    assert run_python(CHECKOUT, tmp_path, "-c", PRINT_VERSIONS).splitlines() == versions
