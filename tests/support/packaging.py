"""Helpers that build the project's packages and install them into virtual environments."""

import importlib.util
import os
import subprocess
import sys
import sysconfig
import tarfile
import venv
from pathlib import Path

import pytest

CHECKOUT = Path(__file__).parents[2]
DECOY_MODULE = "raise SystemExit('somebody else has this name, too')\n"


def run_command(*command, folder, **environment):
    """Run a command in a directory, assert that it succeeds, and return its output."""
    result = subprocess.run(
        list(map(str, command)),
        cwd=folder,
        env=os.environ | {"PYTHONDONTWRITEBYTECODE": "1"} | environment,
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        check=False,
    )
    assert result.returncode == 0, f"{command}: {result.returncode}: {result.stdout}"
    return result.stdout


def build_wheel(folder):
    """Build both packages, and return the wheel and the unpacked source distribution."""
    missing = [name for name in ("hatchling", "pip") if importlib.util.find_spec(name) is None]
    if missing:
        pytest.skip(f"needs {', '.join(missing)}")
    run_command(sys.executable, "-m", "hatchling", "build", "--directory", folder, folder=CHECKOUT)
    (wheel,) = folder.glob("*.whl")
    (sdist,) = folder.glob("*.tar.gz")
    with tarfile.open(sdist) as archive:
        archive.extractall(folder)  # noqa: S202 - we have just made it
    return wheel, folder / sdist.name.removesuffix(".tar.gz")


def make_environment(folder):
    """Create a virtual environment that uses the dependencies of the current one."""
    venv.create(folder, symlinks=True)
    site = sysconfig.get_path("purelib", "venv", {"base": str(folder)})
    # Python ignores .pth files in that directory, so the editable install stays hidden.
    Path(site, "dependencies.pth").write_text(f"{sysconfig.get_path('purelib')}\n")


def install_package(package, folder):
    """Install a package into a new environment, and return its `active-passive` command."""
    make_environment(folder)
    offline = ("--no-build-isolation", "--no-deps", "--no-index", "--ignore-installed")
    words = ("install", "--quiet", "--disable-pip-version-check", *offline, package)
    run_command(folder / "bin" / "python", "-m", "pip", *words, folder=folder)
    return folder / "bin" / "active-passive"


def make_decoy_files(folder):
    """Create modules that have the names of this project's packages and fail on import."""
    (folder / "deploy").mkdir(parents=True)
    for name in ("deploy/__init__.py", "deploy/__main__.py", "agent.py", "systemd.py"):
        (folder / name).write_text(DECOY_MODULE)
    return folder
