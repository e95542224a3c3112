"""`tests/run.sh --long` resumes, and its summary hides no test that has not passed."""

from pathlib import Path

import pytest

from deploy.util.checkout import CHECKOUT_DIR
from tests import long_run

pytestmark = pytest.mark.slow  # Each run starts pytest several times.

TESTS = """
import os, pathlib, signal, pytest

pytestmark = pytest.mark.long
IS_REPAIRED = pathlib.Path("repaired").exists()

@pytest.fixture(autouse=True)
def record_start(request):
    with open("started", "a") as file:
        print(request.node.name, file=file)

@pytest.fixture
def guarantee():
    yield
    assert IS_REPAIRED, "two nodes were active"

@pytest.mark.parametrize("lab", ["a::b c"])
def test_passes(lab): pass
def test_fails_in_teardown(guarantee): pass
def test_skips(): pytest.skip("needs tgtd")
def test_is_killed(): IS_REPAIRED or os.kill(os.getpid(), signal.SIGKILL)
def test_comes_last(): pass
"""


@pytest.fixture
def run(tmp_path, monkeypatch, capsys):
    """Return a function that runs the command on a small suite, and returns its code and output."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PYTHONPATH", str(CHECKOUT_DIR))
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    Path("pytest.ini").write_text("[pytest]\nmarkers = long\n")
    Path("test_lab.py").write_text(TESTS)
    Path("test_quick.py").write_text("def test_quick(): assert False\n")

    def run_command(*arguments):
        Path("started").write_text("")
        code = long_run.main(["--results=results", "--workers=1", *arguments], isolation=())
        return code, capsys.readouterr().out.splitlines()

    return run_command


def test_next_run_continues_and_then_repeats_what_has_not_passed(run):
    code, lines = run()
    assert code == 1
    assert lines[1:-1] == [
        "failed: test_lab.py::test_fails_in_teardown",
        "skipped: test_lab.py::test_skips (needs tgtd)",
        "did not finish: test_lab.py::test_is_killed",
        "did not run: test_lab.py::test_comes_last",
    ]
    assert "two nodes were active" in Path("results/test_lab.log").read_text()
    assert run("--summary") == (1, lines[1:])
    assert Path("started").read_text() == ""

    Path("repaired").touch()
    code, lines = run()
    assert code == 0
    assert Path("started").read_text().split() == [
        "test_comes_last",
        "test_fails_in_teardown",
        "test_skips",
        "test_is_killed",
    ]
    assert "4 passed, 1 skipped" in lines[-1]


def test_file_that_cannot_be_imported_is_not_left_out_silently(run):
    Path("test_broken.py").write_text("import missing\n")
    with pytest.raises(SystemExit, match="2"):
        run()
