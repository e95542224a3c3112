"""Installed from a package, the command brings up a lab, with what it needs inside the package."""

import subprocess
import time

import pytest

from tests.conftest import NO_LAB
from tests.support.packaging import CHECKOUT, install_package, make_decoy_files, run_command


@pytest.mark.long
@pytest.mark.lab
@pytest.mark.usefixtures("no_lab")
@pytest.mark.parametrize("machine", [NO_LAB], indirect=True, ids=["no lab"])
def test_installed_it_brings_up_a_lab_that_has_an_active_node(tmp_path):
    command = install_package(str(CHECKOUT), folder=tmp_path / "environment")
    folder = make_decoy_files(tmp_path / "here")
    said = run_command(command, "lab", "up", "--period-seconds", "10", folder=folder)
    assert f"{command} status\n" in said
    status, end = [command, "status"], time.monotonic() + 90
    while subprocess.run(status, cwd=folder, capture_output=True, check=False).returncode != 0:
        assert time.monotonic() < end, run_command(command, "lab", "logs", "node1", folder=folder)
        time.sleep(1)
    run_command(command, "lab", "down", folder=folder)
