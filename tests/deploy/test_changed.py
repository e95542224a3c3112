"""Test how `sh tests/run.sh --changed` finds the changed files, and the suites that use them."""

import shutil
import subprocess

import pytest

from tests.changed import changed, find_affected_suites

pytestmark = pytest.mark.rotating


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


@pytest.mark.slow
@pytest.mark.xdist_group("changed")  # The cases share the parsed modules.
@pytest.mark.parametrize(
    ("file", "suites"),
    [
        ("docs/applications/mariadb/account.sh", {"lab"}),
        ("docs/applications/shop/README.md", {"lab"}),
        ("docs/applications/new/cluster.toml", {"lab"}),
        ("docs/tutorial.md", {"azure", "lab"}),
        ("docs/pipeline.md", {"azure", "lab"}),
        ("docs/service.md", {"lab"}),
        ("docs/outages.md", {"protocol"}),
        ("docs/operator-role.json", {"azure"}),
        ("tests/docs/support/tutorial.py", {"azure", "lab"}),
        ("tests/docs/timeline.py", {"protocol"}),
        ("tests/deploy/support/fake_nodes.py", {"azure"}),
        ("tests/deploy/support/without_linux/sitecustomize.py", {"azure"}),
        ("tests/support/installation.py", {"azure"}),
        ("deploy/command.py", {"lab"}),
        ("tests/support/sampling.py", {"azure", "lab", "protocol"}),
        ("tests/conftest.py", {"azure", "lab", "protocol"}),
        ("agent/loader.py", {"azure", "lab", "protocol"}),
    ],
)
def test_changed_file_selects_the_suites_that_use_it(file, suites):
    assert find_affected_suites([file]) >= suites


@pytest.mark.slow
@pytest.mark.xdist_group("changed")
def test_files_that_no_slow_suite_uses_select_none():
    files = ["SECURITY.md", "docs/glossary.md", "tests/deploy/test_changed.py"]
    assert find_affected_suites(files) == set()
