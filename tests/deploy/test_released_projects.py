"""Check what an upgrade of the command means for a project of the previous release.

It needs no edit, and gets a new version only if the upgrade notes say so.
"""

import json
import os
import shutil
import subprocess
import sys

import pytest

from deploy import CommandError
from deploy.cluster.settings import load_settings
from deploy.release.version_content import GENERATED_NAMES, build_version_files
from tests.agent.support.agent_source import replace_once
from tests.support.messages import assert_names
from tests.support.packaging import CHECKOUT
from tests.support.released import PREVIOUS_RELEASE, extract_release

EXAMPLES = ("billing", "container", "mariadb", "postgresql", "sftp", "shop")
NEW_VERSION_NOTICE = "The upgrade rolls out a new version of every `[service]`"
PRINT_VERSIONS = """
import hashlib, json
from pathlib import Path
from deploy.cluster.settings import load_settings
try:
    from deploy.release.version_content import build_version_files
    from deploy.release.version_encryption import build_published_version
except ModuleNotFoundError:  # These are their names in 0.18.0.
    from deploy.release.application import build_application_files as build_version_files
    from deploy.release.application_files import build_application as build_published_version

projects = {}
for config in sorted(Path.cwd().glob("*/cluster.toml")):
    settings = load_settings(config, {})
    secrets = {Path(name).name: Path(name).read_bytes() for name in settings.secrets}
    files = build_version_files(settings)
    projects[config.parent.name] = {
        "version": build_published_version(files, secrets, None, Path("key")).version,
        "table": json.loads(files.get("service.json", "{}")),
        "files": {name: hashlib.sha256(files[name]).hexdigest() for name in files},
    }
print(json.dumps(projects))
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
    assert json.loads(version)["shop"]["version"]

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


@pytest.fixture(scope="module")
def released(tmp_path_factory):
    checkout = tmp_path_factory.mktemp("upgrade") / "released"
    extract_release(PREVIOUS_RELEASE, checkout, "docs/applications")
    return checkout


def init_projects(released, directory, *names):
    (directory / "key").write_text("ab" * 32)
    for name in names:
        (directory / name).mkdir()
        run_python(released, directory / name, "-m", "deploy", "init", name)


@pytest.mark.slow
def test_examples_of_the_previous_release_need_no_edit_and_install_the_same(released, tmp_path):
    init_projects(released, tmp_path, *EXAMPLES)
    before = json.loads(run_python(released, tmp_path, "-c", PRINT_VERSIONS))
    after = json.loads(run_python(CHECKOUT, tmp_path, "-c", PRINT_VERSIONS))
    is_announced = NEW_VERSION_NOTICE in (CHECKOUT / "CHANGELOG.md").read_text()
    for name in EXAMPLES:
        old, new = before[name], after[name]
        assert (new["version"] != old["version"]) == (is_announced and bool(old["table"])), name
        for project in (old, new):
            project["table"].pop("revision", None)
            for generated in GENERATED_NAMES:
                project["files"].pop(generated, None)
        assert (new["table"], new["files"]) == (old["table"], old["files"]), name


@pytest.mark.slow
def test_one_refusal_names_all_edits_that_an_upgrade_needs(released, tmp_path):
    """The previous release accepts each of these mistakes."""
    init_projects(released, tmp_path, "shop")
    project = tmp_path / "shop"
    files = {
        "/etc/cron.d/reports": "0/15 * * * * root true\n0 3 * * monday root true\n",
        "/etc/cron.d/cleanup": "0 3 L * * root true\n",
        "/etc/cron.yearly/archive": "#!/bin/sh\ntrue\n",
        "/opt/shop/settings.ini": "[shop]\n",
    }
    entries = ""
    for path, text in files.items():
        name = path.rpartition("/")[2]
        (project / name).write_text(text)
        entries += f'"{path}" = "{name}"\n'
    (project / "settings.ini").chmod(0o600)
    config = project / "cluster.toml"
    heading = "[service.files]\n"
    config.write_text(replace_once(config.read_text(), heading, heading + entries))
    run_python(released, tmp_path, "-c", PRINT_VERSIONS)

    with pytest.raises(CommandError) as refusal:
        build_version_files(load_settings(config, {}))
    assert_names(str(refusal.value), "0/15", "monday", "'L'", "cron.yearly/archive", "chmod a+r")
