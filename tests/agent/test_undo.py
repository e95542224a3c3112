"""What takes a release back, beside the end of its trial, and after a backup."""

import os
import shutil
import subprocess

from deploy.util.checkout import CHECKOUT_DIR
from tests.agent.support import loader
from tests.agent.support.fake_systemd import write_program
from tests.agent.support.world import wait_until

UNDO = (CHECKOUT_DIR / "agent/scripts/undo.sh").read_text(encoding="utf-8")
BLOCKS = """
# The first `ln` waits until somebody opens the gate.
mkdir {root}/begun 2> /dev/null && cat {root}/gate
exec /bin/ln "$@"
"""


def test_an_undo_that_has_begun_wins_against_the_end_of_the_trial(tmp_path):
    paths = loader.Paths(str(tmp_path))
    for path in (
        paths.agent_file,
        paths.agent_unit,
        tmp_path / "bin/systemctl",
        tmp_path / "bin/sync",
    ):
        write_program(path, "exit")
    loader.save_rollback_snapshot(
        paths, [paths.agent_file, paths.agent_unit], "undo.timer", "0123456789ab\n"
    )
    paths.rollback_ready_flag.touch()
    write_program(tmp_path / "bin/ln", BLOCKS.format(root=tmp_path))
    os.mkfifo(tmp_path / "gate")
    for path in (paths.agent_file, paths.agent_unit):
        path.write_text("new\n")
    script = UNDO.replace("/etc/bootstrap", str(paths.config_dir))
    env = os.environ | {"PATH": f"{tmp_path}/bin:{os.environ['PATH']}"}
    with subprocess.Popen(["sh", "-c", script], env=env) as undo:
        wait_until((tmp_path / "begun").exists)
        trial = loader.read_trial_id(paths)
        loader.record_good_trial_run(trial, trial, paths)  # the second good run in a row ends now
        (tmp_path / "gate").write_text("")
    assert undo.returncode == 0
    assert [path.read_text() for path in (paths.agent_file, paths.agent_unit)] == [
        "#!/bin/sh\nexit\n"
    ] * 2


def test_files_that_are_newer_than_a_restored_backup_are_still_the_clusters(tmp_path, monkeypatch):
    paths, unit = loader.Paths(str(tmp_path)), "systemd/new.service"
    paths.config_dir.mkdir(parents=True)
    monkeypatch.setattr(loader, "read_nodes", lambda _: {"node1": {}})

    def installs():
        """Why a release can't bring its files; they are there after that."""
        changed = loader.find_outdated_files(paths, loader.AgentSettings(), None)
        why = paths.installed_flag.exists() and loader.find_file_conflict(paths, changed)
        loader.update_manifest(paths, changed)
        loader.apply_file_changes(changed)
        paths.installed_flag.touch()
        return why or ""

    def brings(text):
        monkeypatch.setitem(loader.EMBEDDED_FILES, unit, text)
        return installs()

    installs()
    shutil.copytree(paths.config_dir, tmp_path / "backup")
    assert brings("[Unit]\n") == ""
    shutil.rmtree(paths.config_dir)
    shutil.copytree(tmp_path / "backup", paths.config_dir)
    assert brings("[Unit]\n") == ""  # this release is still in effect
    assert brings("[Unit]\nDescription=Another text\n") == ""
    (paths.agent_unit.parent / "other.service").write_text("[Unit]\n")
    unit = "systemd/other.service"
    assert "is not the cluster's" in brings("[Unit]\nDescription=Ours\n")
