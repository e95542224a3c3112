"""Test the check for updates in patch.sh, with the real apt and a private package repository."""

import os
import shutil
import subprocess

import pytest

from agent.update.embedded_files import EMBEDDED_FILES
from agent.update.os_patching import read_patch_progress, read_planned_updates
from agent.util.paths import Paths

pytestmark = pytest.mark.skipif(not shutil.which("apt-get"), reason="needs apt")

PACKAGE = "Package: {}\nVersion: {}\nArchitecture: all\nMaintainer: x\nDescription: x\n"


def list_updates(root, phased_percentages):
    """Let patch.sh list the updates of packages with these phases, and return the node's paths."""
    paths = Paths(str(root))
    for directory in (paths.config_dir, root / "source", root / "lists/partial", root / "empty"):
        directory.mkdir(parents=True)
    installed = [
        PACKAGE.format(name, "1") + "Status: install ok installed\n" for name in phased_percentages
    ]
    offered = [
        PACKAGE.format(name, "1:2") + f"Phased-Update-Percentage: {percent}\nFilename: x\nSize: 1\n"
        for name, percent in phased_percentages.items()
    ]
    (root / "status").write_text("\n".join(installed))
    (root / "source/Packages").write_text("\n".join(offered))
    (root / "sources.list").write_text(f"deb [trusted=yes] file:{root}/source ./\n")
    options = {
        "Dir::Etc::SourceList": root / "sources.list",
        "Dir::Etc::SourceParts": root / "empty",
        "Dir::Etc::Parts": root / "empty",
        "Dir::State": root,
        "Dir::State::status": root / "status",
        "Dir::Cache": root,
        "Dir::Log": root,
        "APT::Sandbox::User": "root",
        "APT::Machine-ID": "0123456789abcdef" * 2,
        "Dir::Bin::ischroot": "/bin/true",  # That is its answer in the namespace of patch.service.
    }
    (root / "apt.conf").write_text("".join(f'{key} "{value}";\n' for key, value in options.items()))
    (paths.config_dir / "patched").write_text("7 lists\n")
    script = EMBEDDED_FILES["patch.sh"].replace("/etc/bootstrap", str(paths.config_dir))
    script = script.replace("/run/reboot-required", str(root / "reboot-required"))
    environment = {"PATH": os.environ["PATH"], "APT_CONFIG": str(root / "apt.conf")}
    subprocess.run(["sh", "-c", script], env=environment, check=True, timeout=50)
    return paths


def test_update_that_ubuntu_has_halted_is_not_installed(tmp_path):
    paths = list_updates(tmp_path, {"halted": 0, "released": 100})
    assert read_patch_progress(paths).step == "waits"
    assert read_planned_updates(paths) == {"released": "1:2"}
    assert not (paths.config_dir / "kept_back").exists()


@pytest.mark.parametrize(("is_reboot_due", "step"), [(True, "waits"), (False, "done")])
def test_node_without_updates_takes_a_turn_only_if_a_reboot_is_due(tmp_path, is_reboot_due, step):
    if is_reboot_due:
        (tmp_path / "reboot-required").touch()
    assert read_patch_progress(list_updates(tmp_path, {})).step == step
