"""Rotate a cluster's key as operators could up to 0.17.1. Their web sites keep those releases."""

import os
import subprocess
import sys

from deploy.operations.change.apply_release import EXIT_NOT_APPLIED
from tests.support.released import RELEASES, extract_source


def rotate_with_released_command(state, tmp_path_factory, environment=os.environ):
    """Run `keys rotate` of the last version that had it. No node has to confirm the release."""
    source = extract_source(RELEASES["0.17.1"], tmp_path_factory.getbasetemp())
    old_key = (state / "cluster.key").read_text()
    result = subprocess.run(
        [sys.executable, "-m", "deploy", "keys", "rotate", "--cluster", str(state)],
        cwd=source,
        env=environment | {"PYTHONPATH": str(source)},
        capture_output=True,
        text=True,
        timeout=240,
        check=False,
    )
    assert result.returncode in (0, EXIT_NOT_APPLIED), result.stderr
    assert (state / "cluster.key").read_text() != old_key, result.stderr
