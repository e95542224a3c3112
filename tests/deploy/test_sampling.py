"""Test that the samples of `tests/run.sh --all` leave no case out for good."""

import os
import subprocess
import sys

import pytest

from deploy.util.checkout import CHECKOUT_DIR

TESTS = """
import pytest

@pytest.mark.rotating
@pytest.mark.parametrize("case", "abcdef")
def test_advice(case): pass

@pytest.mark.parametrize("case", "xyz")
def test_safety(case): pass
"""


@pytest.mark.slow
def test_three_samples_cover_all_rotating_cases_and_each_has_the_others(tmp_path):
    (tmp_path / "pytest.ini").write_text("[pytest]\nmarkers = rotating\n")
    (tmp_path / "test_table.py").write_text(TESTS)
    variables = {"PYTHONPATH": str(CHECKOUT_DIR), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    command = [sys.executable, "-m", "pytest", "-q", "--co", "-p", "tests.support.sampling"]

    def list_cases(*options):
        output = subprocess.check_output(
            [*command, *options], cwd=tmp_path, env=os.environ | variables, text=True
        )
        return "".join(line[-2] for line in output.splitlines() if line.endswith("]"))

    assert {list_cases(f"--sample={commit}") for commit in "012"} == {"adxyz", "bexyz", "cfxyz"}
    assert list_cases() == "abcdefxyz"
