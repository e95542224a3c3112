"""Check that an upgrade of the command rolls out no new version of an unchanged project.

The installer and the check are part of each version, so these tests fail if their bytes change. A
release that changes them on purpose must say so in its upgrade notes.
"""

import hashlib
import os
import subprocess
import sys

import pytest

from deploy.release.application import build_program
from deploy.release.bundle import CHECK_ENTRY_MODULE, INSTALLER_ENTRY_MODULE
from tests.support.packaging import CHECKOUT
from tests.support.released import PREVIOUS_RELEASE, extract_release

RELEASED_SHA256 = {
    INSTALLER_ENTRY_MODULE: "803aed93c353dd9ec493cd48dfd30cbc3ff3369a4c5fff0f8aa08ae6a1a1f351",
    CHECK_ENTRY_MODULE: "4ff1e7efd3b17333097e74fe3fb6c257b5e8a29515cc1efd59bd77ca0fc1205b",
}
"""The hashes of the bundled programs, recorded here so that their test needs no Git history."""
EXAMPLES = ("billing", "container", "mariadb", "postgresql", "sftp", "shop")
PRINT_VERSIONS = """
from pathlib import Path
from deploy.cluster.settings import load_settings
from deploy.release.application import build_application_files
from deploy.release.application_files import build_application

for config in sorted(Path.cwd().glob("*/cluster.toml")):
    settings = load_settings(config, {})
    secrets = {Path(name).name: Path(name).read_bytes() for name in settings.secrets}
    files = build_application_files(settings)
    print(config.parent.name, build_application(files, secrets, None, Path("key")).version)
"""


def run_python(checkout, directory, *arguments):
    environment = os.environ | {"PYTHONPATH": str(checkout)}
    command = [sys.executable, *arguments]
    return subprocess.check_output(command, cwd=directory, env=environment, text=True)


@pytest.mark.parametrize("entry_module", RELEASED_SHA256)
def test_bundled_installer_and_check_keep_their_released_bytes(entry_module):
    sha256 = hashlib.sha256(build_program(entry_module)).hexdigest()
    assert sha256 == RELEASED_SHA256[entry_module], (
        f"The code of {entry_module}, or of a module that it imports, has changed. That rolls out a"
        ' new version of every user\'s service. See "Keep the installer and the check unchanged" in'
        f" CONTRIBUTING.md. The new hash is {sha256}."
    )


@pytest.mark.slow
@pytest.mark.xfail(strict=True, reason="this release changes the installer and the check")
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
