"""`tests/run.sh --long` resumes, and its summary hides no test that has not passed."""

from pathlib import Path

import pytest

from deploy.util.checkout import CHECKOUT_DIR
from tests import long_run

# Each run starts pytest several times.
pytestmark = [pytest.mark.slow, pytest.mark.rotating]

PYTEST_INI = """
[pytest]
addopts = -p tests.support.sampling
markers =
    long
    lab
    vm
    sample
    simulation
"""
SAMPLED_TESTS = """
import os, pytest

pytestmark = pytest.mark.long

@pytest.mark.vm
@pytest.mark.lab
@pytest.mark.parametrize("disk", "ab")
def test_vm(disk): pass

@pytest.mark.lab
@pytest.mark.sample(1)
@pytest.mark.parametrize("service", "abc")
def test_lab(service): pass

@pytest.mark.parametrize("seed", range(6))
@pytest.mark.parametrize("pace", "ab")
def test_scripted(pace, seed): assert os.nice(0) == os.getpriority(os.PRIO_PROCESS, os.getppid())

@pytest.mark.simulation
@pytest.mark.sample(None)
@pytest.mark.parametrize("seed", range(4))
def test_random(seed): assert os.nice(0) == 19
"""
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
    Path("pytest.ini").write_text(PYTEST_INI)
    Path("results").mkdir()
    Path("results/commit").write_text("01")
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
    assert "two nodes were active" in Path("results/test_lab.1.log").read_text()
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


def test_sample_runs_only_simulations_at_low_priority_and_virtual_machines_last(run):
    Path("test_lab.py").write_text(SAMPLED_TESTS)
    assert run()[0] == 0
    names = [test.partition("::test_")[2] for test in long_run.read_results(Path("results"))]
    assert set(names[:-2]) == {
        *(f"scripted[{pace}-{seed}]" for pace in "ab" for seed in (1, 3, 5)),
        *(f"random[{seed}]" for seed in range(4)),
        "lab[b]",
    }
    assert all(name.startswith("scripted") for name in names[-8:-2])
    assert names[-2:] == ["vm[a]", "vm[b]"]


def test_workers_share_a_slow_file_and_start_with_it():
    seconds_by_test = {"a.py::one": 1, "a.py::two": 1, "b.py::one": 500, "b.py::two": 600}
    parts = long_run.plan_parts(seconds_by_test, workers=2)
    assert parts == [["b.py::two"], ["b.py::one"], ["a.py::one", "a.py::two"]]


def test_file_that_cannot_be_imported_is_not_left_out_silently(run):
    Path("test_broken.py").write_text("import missing\n")
    with pytest.raises(SystemExit, match="2"):
        run()
