"""Find out whether this user can have systemd check unit files."""

import os
import shutil
from pathlib import Path

import pytest


def skip_without_systemd_analyze():
    if shutil.which("systemd-analyze") is None:
        pytest.skip("needs the package systemd")
    # A container without a running systemd may lack the directory, and only root can create it.
    if not Path("/run/systemd").is_dir() and not os.access("/run", os.W_OK):
        pytest.skip("systemd-analyze needs /run/systemd")
