"""Fixtures that simulate the operator's computer."""

import shutil
import sys
import tempfile

import pytest

from deploy.__main__ import main
from deploy.util.checkout import DEFAULT_NODES_FILE
from tests.support.fake_program import fake_program  # noqa: F401 - a fixture
from tests.support.quick_openssl import quick_openssl  # noqa: F401 - a fixture


@pytest.fixture(autouse=True)
def leave_checkout(monkeypatch):
    """Work outside the checkout, because the user may keep a cluster.toml there."""
    with tempfile.TemporaryDirectory() as directory:
        shutil.copy(DEFAULT_NODES_FILE, directory)
        monkeypatch.chdir(directory)
        yield


@pytest.fixture
def home(home_with_key, monkeypatch):
    """Use a home directory that contains an SSH key."""
    monkeypatch.setenv("HOME", str(home_with_key))
    return home_with_key


@pytest.fixture
def run_cli(monkeypatch, capsys):
    """Return a function that runs the CLI and returns its exit code, stdout and stderr."""

    def run_main(*words):
        monkeypatch.setattr(sys, "argv", ["deploy", *map(str, words)])
        code = main()
        return code, *capsys.readouterr()

    return run_main


@pytest.fixture
def expect_error(run_cli):
    """Return a function that runs the CLI, expects exit code 2, and returns the one-line error."""

    def run_and_expect_error(*words):
        code, out, err = run_cli(*words)
        assert code == 2, err
        assert out == "", err
        assert err.count("\n") == 1, err
        return err

    return run_and_expect_error
