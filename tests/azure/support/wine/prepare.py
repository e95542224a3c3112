"""Download Windows' Python and the command's packages for tests/azure/test_windows.py.

    python -m tests.azure.support.wine.prepare

This needs `micromamba`, because conda-forge has Windows builds of Python and OpenSSL that can be
unpacked on Linux.
"""

import shutil
import subprocess
import sys
import tempfile
import tomllib
from pathlib import Path

from deploy.util.checkout import CHECKOUT_DIR
from tests.support.tool_cache import TOOL_CACHE_DIR

DOWNLOAD_DIR = TOOL_CACHE_DIR / "windows"
DOWNLOAD_SECONDS = 900
PYTHON_VERSION = "3.15"
# Click needs this on Windows, but pip evaluates that condition for Linux.
EXTRA_REQUIREMENTS = ("colorama",)


def download_python(directory, cache):
    options = ["--yes", "--quiet", "--root-prefix", cache, "--prefix", directory]
    options += ["--platform", "win-64", "--channel", "conda-forge"]
    command = ["micromamba", "create", *options, f"python={PYTHON_VERSION}"]
    subprocess.run(command, timeout=DOWNLOAD_SECONDS, check=True)
    shutil.rmtree(directory / "lib")  # micromamba puts pip there, where it would hide `Lib`.


def download_wheels(directory):
    pyproject = tomllib.loads((CHECKOUT_DIR / "pyproject.toml").read_text())
    requirements = [
        *pyproject["build-system"]["requires"],
        *pyproject["project"]["dependencies"],
        *pyproject["project"]["optional-dependencies"]["azure"],
        *EXTRA_REQUIREMENTS,
    ]
    options = ["--quiet", "--dest", directory, "--only-binary", ":all:"]
    options += ["--platform", "win_amd64", "--python-version", PYTHON_VERSION]
    command = [sys.executable, "-m", "pip", "download", *options, *requirements]
    subprocess.run(command, timeout=DOWNLOAD_SECONDS, check=True)


def main():
    if not shutil.which("micromamba"):
        sys.exit("micromamba is required to download Windows' Python, but is not installed.")
    TOOL_CACHE_DIR.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(dir=TOOL_CACHE_DIR) as name:
        staged = Path(name, "windows")
        download_python(staged / "Python", Path(name, "cache"))
        download_wheels(staged / "wheels")
        shutil.rmtree(DOWNLOAD_DIR, ignore_errors=True)
        staged.rename(DOWNLOAD_DIR)
    print(f"Windows' Python is in {DOWNLOAD_DIR}.")


if __name__ == "__main__":
    main()
