"""Run the command in a subprocess, optionally on a simulated Windows."""

import os
import subprocess
import sys
from pathlib import Path

CHECKOUT = Path(__file__).parents[3]
WINDOWS = {
    "PYTHONPATH": f"{CHECKOUT / 'tests' / 'deploy/support/without_linux'}{os.pathsep}{CHECKOUT}",
    "PYTHONWARNDEFAULTENCODING": "1",
}


def run_deploy(*words, prepare="", then="", env=None):
    """Run `python -m deploy` in a shell after `prepare`, with the redirections in `then`."""
    changed = {**os.environ, "PYTHONPATH": str(CHECKOUT), **(env or {})}
    command = f'{prepare or ":"}; "$@" {then}'
    return subprocess.run(
        ["sh", "-c", command, "sh", sys.executable, "-m", "deploy", *words],
        env={name: value for name, value in changed.items() if value is not None},
        capture_output=True,
        check=False,
    )


def assert_one_line_error(result, *words):
    output = result.stderr.decode()
    assert result.returncode == 2, output
    assert output.startswith("active-passive: "), output
    assert output.count("\n") == 1, output
    for word in words:
        assert word in output
