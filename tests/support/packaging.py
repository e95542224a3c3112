"""The project as others get it: built into packages, and installed into environments of its own."""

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
    """What a command says that succeeds, in a folder."""
    done = subprocess.run(
        list(map(str, command)),
        cwd=folder,
        env=os.environ | {"PYTHONDONTWRITEBYTECODE": "1"} | environment,
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        check=False,
    )
    assert done.returncode == 0, f"{command}: {done.returncode}: {done.stdout}"
    return done.stdout


def build_wheel(folder):
    """The wheel that `pip install` takes, and the sources that we hand out, unpacked."""
    missing = [name for name in ("hatchling", "pip") if importlib.util.find_spec(name) is None]
    if missing:
        pytest.skip(f"needs {', '.join(missing)}")
    run_command(sys.executable, "-m", "hatchling", "build", "--directory", folder, folder=CHECKOUT)
    (wheel,), (sdist,) = folder.glob("*.whl"), folder.glob("*.tar.gz")
    with tarfile.open(sdist) as archive:
        archive.extractall(folder)  # noqa: S202 - we have just made it
    return wheel, folder / sdist.name.removesuffix(".tar.gz")


def make_environment(folder):
    """A new environment, which has what we need from this one."""
    venv.create(folder, symlinks=True)
    site = sysconfig.get_path("purelib", "venv", {"base": str(folder)})
    # Python reads no further .pth there: our own editable installation is not in it.
    Path(site, "dependencies.pth").write_text(f"{sysconfig.get_path('purelib')}\n")


def install_package(what, folder):
    """The command `active-passive` of a new environment."""
    make_environment(folder)
    offline = ("--no-build-isolation", "--no-deps", "--no-index", "--ignore-installed")
    words = ("install", "--quiet", "--disable-pip-version-check", *offline, what)
    run_command(folder / "bin" / "python", "-m", "pip", *words, folder=folder)
    return folder / "bin" / "active-passive"


def make_decoy_files(folder):
    """A folder of somebody who has files with the names of ours."""
    (folder / "deploy").mkdir(parents=True)
    for name in ("deploy/__init__.py", "deploy/__main__.py", "agent.py", "systemd.py"):
        (folder / name).write_text(DECOY_MODULE)
    return folder
