"""Test how `sh tests/run.sh --changed` finds the changed files."""

import shutil
import subprocess

import pytest

from tests.changed import changed


def run_git(folder, *words):
    identity = ["-c", "user.name=me", "-c", "user.email=me@home", "-c", "init.defaultBranch=main"]
    subprocess.run(["git", *identity, "-C", str(folder), *words], check=True, capture_output=True)


@pytest.mark.skipif(not shutil.which("git"), reason="needs the package git")
def test_changed_files_are_listed_relative_to_main_branch(tmp_path):
    origin = tmp_path / "origin"
    clone = tmp_path / "clone"
    origin.mkdir()
    run_git(origin, "init")
    run_git(origin, "commit", "--allow-empty", "-m", "Begin")
    run_git(tmp_path, "clone", str(origin), str(clone))
    run_git(clone, "switch", "-c", "mine")
    (clone / "agent.py").write_text("new\n")
    run_git(clone, "add", ".")
    run_git(clone, "commit", "-m", "Change the agent")
    (clone / "beside.py").touch()
    assert changed(clone) == ["agent.py", "beside.py"]
    run_git(clone, "push", "-u", "origin", "mine")
    assert changed(clone) == ["agent.py", "beside.py"]
    run_git(clone, "remote", "remove", "origin")
    assert changed(clone) is None
