"""Tests for a rollback that races with the end of a trial, and for restored backups."""

import os
import shutil
import subprocess

import pytest

from agent.config.settings import AgentSettings
from agent.update.agent_trial import read_trial_id, record_good_trial_run, save_rollback_snapshot
from agent.update.created_files import find_file_conflict, update_manifest
from agent.update.embedded_files import EMBEDDED_FILES
from agent.update.install_agent import apply_file_changes, find_outdated_files
from agent.util.paths import Paths
from deploy.util.checkout import CHECKOUT_DIR
from tests.agent.support.fake_systemd import write_program
from tests.agent.support.patch_agent import patch_agent
from tests.agent.support.world import wait_until

UNDO = (CHECKOUT_DIR / "agent/scripts/undo.sh").read_text(encoding="utf-8")
BLOCKING_LN = """
# The first `ln` blocks until the test writes to the gate.
mkdir {root}/begun 2> /dev/null && cat {root}/gate
exec /bin/ln "$@"
"""


def test_started_rollback_completes_even_if_update_is_confirmed_meanwhile(tmp_path):
    paths = Paths(str(tmp_path))
    for path in (
        paths.agent_file,
        paths.agent_unit,
        tmp_path / "bin/systemctl",
        tmp_path / "bin/sync",
    ):
        write_program(path, "exit")
    save_rollback_snapshot(
        paths, [paths.agent_file, paths.agent_unit], "undo.timer", "0123456789ab\n"
    )
    paths.rollback_ready_flag.touch()
    write_program(tmp_path / "bin/ln", BLOCKING_LN.format(root=tmp_path))
    os.mkfifo(tmp_path / "gate")
    for path in (paths.agent_file, paths.agent_unit):
        path.write_text("new\n")
    script = UNDO.replace("/etc/bootstrap", str(paths.config_dir))
    env = os.environ | {"PATH": f"{tmp_path}/bin:{os.environ['PATH']}"}
    with subprocess.Popen(["sh", "-c", script], env=env) as undo:
        wait_until((tmp_path / "begun").exists)
        trial = read_trial_id(paths)
        record_good_trial_run(trial, trial, paths)  # The second good run ends here.
        (tmp_path / "gate").write_text("")
    assert undo.returncode == 0
    assert [path.read_text() for path in (paths.agent_file, paths.agent_unit)] == [
        "#!/bin/sh\nexit\n"
    ] * 2


@pytest.mark.parametrize("had_covers", [False, True])
def test_rollback_to_agent_without_covers_first_removes_them(tmp_path, had_covers):
    paths = Paths(str(tmp_path))
    unit = paths.agent_unit.with_name("local-copies.service")
    write_program(paths.agent_file, "exit")
    write_program(tmp_path / "bin/sync", "exit")
    write_program(tmp_path / "bin/systemctl", f'grep -q new {unit} && echo "$@"; exit 0')
    if had_covers:
        write_program(unit, "old")
    save_rollback_snapshot(paths, [unit], "undo.timer", "")
    unit.unlink(missing_ok=True)
    write_program(unit, "new")
    env = os.environ | {"PATH": f"{tmp_path}/bin:{os.environ['PATH']}"}
    script = UNDO.replace("/etc", f"{tmp_path}/etc")
    calls = subprocess.check_output(["sh", "-c", script], env=env, text=True)
    assert calls == ("" if had_covers else "stop local-copies.service\n")


def test_agent_can_update_its_files_after_config_backup_is_restored(tmp_path, monkeypatch):
    paths = Paths(str(tmp_path))
    unit = "systemd/new.service"
    paths.config_dir.mkdir(parents=True)
    patch_agent(monkeypatch, read_nodes=lambda _: {"node1": {}})

    def install():
        """Install all files. Return the file conflict, or an empty string."""
        changed = find_outdated_files(paths, AgentSettings(), None)
        reason = paths.installed_flag.exists() and find_file_conflict(paths, changed)
        update_manifest(paths, changed)
        apply_file_changes(changed)
        paths.installed_flag.touch()
        return str(reason or "")

    def install_unit(text):
        monkeypatch.setitem(EMBEDDED_FILES, unit, text)
        return install()

    install()
    shutil.copytree(paths.config_dir, tmp_path / "backup")
    assert install_unit("[Unit]\n") == ""
    shutil.rmtree(paths.config_dir)
    shutil.copytree(tmp_path / "backup", paths.config_dir)
    assert install_unit("[Unit]\n") == ""  # This release is still current.
    assert install_unit("[Unit]\nDescription=Another text\n") == ""
    (paths.agent_unit.parent / "other.service").write_text("[Unit]\n")
    unit = "systemd/other.service"
    assert "other.service" in install_unit("[Unit]\nDescription=Ours\n")
