"""Test that the samples of `tests/run.sh --all` leave no case out for good."""

import os
import subprocess
import sys

import pytest

from deploy.util.checkout import CHECKOUT_DIR

TESTS = """
import pytest

@pytest.mark.slow
@pytest.mark.rotating
@pytest.mark.parametrize("case", "abc")
def test_advice(case): pass

@pytest.mark.slow
@pytest.mark.rotating
def test_hint_d(): pass

@pytest.mark.rotating
@pytest.mark.parametrize("case", "qr")
def test_quick(case): pass

@pytest.mark.slow
@pytest.mark.parametrize("case", "xyz")
def test_safety(case): pass
"""


@pytest.fixture
def list_cases(tmp_path):
    """Return a function that returns the last letter of each case that runs with some options."""
    (tmp_path / "pytest.ini").write_text("[pytest]\nmarkers =\n  rotating\n  slow\n")
    (tmp_path / "test_table.py").write_text(TESTS)
    variables = {"PYTHONPATH": str(CHECKOUT_DIR), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    command = [sys.executable, "-m", "pytest", "-q", "--co", "-p", "tests.support.sampling"]

    def collect(*options):
        output = subprocess.check_output(
            [*command, *options], cwd=tmp_path, env=os.environ | variables, text=True
        )
        return "".join(line.rstrip("]")[-1] for line in output.splitlines() if "::" in line)

    return collect


@pytest.mark.slow
def test_three_samples_cover_all_rotating_cases_and_each_has_the_others(list_cases):
    samples = {list_cases(f"--sample={commit}") for commit in "012"}
    assert samples == {"adqrxyz", "bqrxyz", "cqrxyz"}
    assert list_cases() == "abcdqrxyz"


@pytest.mark.slow
def test_three_samples_cover_all_cases_if_all_rotate(list_cases):
    samples = {list_cases(f"--sample={commit}", "--rotate-all") for commit in "012"}
    assert samples == {"adx", "bqy", "crz"}
