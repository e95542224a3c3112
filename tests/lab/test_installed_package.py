"""The lab works when the command is installed from a package."""

import subprocess
import time

import pytest

from tests.lab.support.marks import with_no_lab
from tests.support.packaging import CHECKOUT, install_package, make_decoy_files, run_command


@pytest.mark.long
@with_no_lab
def test_installed_package_can_start_local_cluster(tmp_path):
    command = install_package(str(CHECKOUT), folder=tmp_path / "environment")
    folder = make_decoy_files(tmp_path / "here")
    output = run_command(command, "lab", "up", "--period-seconds", "10", folder=folder)
    assert f"{command} status\n" in output
    status = [command, "status"]
    deadline = time.monotonic() + 90
    while subprocess.run(status, cwd=folder, capture_output=True, check=False).returncode != 0:
        assert time.monotonic() < deadline, run_command(command, "logs", "node1", folder=folder)
        time.sleep(1)
    run_command(command, "lab", "down", folder=folder)
