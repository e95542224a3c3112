"""Build small applications with npm and pip, from a cache, because the tests have no network."""

import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

from deploy.lab import LAB_CACHE_DIR, rootfs
from tests.support.builds import write_tree

CACHE_DIR = LAB_CACHE_DIR / "libraries-1"  # Raise the number after changing the lists below.
NODE_LIBRARIES = ("express@4", "knex@3", "dotenv@16")
PYTHON_LIBRARIES = ("bottle==0.13.*", "gunicorn==23.*")
PACKAGES = ("nodejs",)
BUILD_SECONDS = 600


def run_tool(*command, directory):
    subprocess.run(command, cwd=directory, timeout=BUILD_SECONDS, check=True)


def run_npm(directory, cache, *options):
    write_tree(directory, {"package.json": '{"name": "web", "private": true}'})
    options = ("--omit=dev", "--no-audit", "--no-fund", f"--cache={cache / 'npm'}", *options)
    run_tool("npm", "install", *options, *NODE_LIBRARIES, directory=directory)


def fill_cache(cache):
    cache.mkdir(exist_ok=True)
    with tempfile.TemporaryDirectory() as directory:
        run_npm(Path(directory), cache)
    run_tool(sys.executable, "-m", "pip", "download", "-q", *PYTHON_LIBRARIES, directory=cache)


def ensure_libraries_downloaded():
    if shutil.which("npm"):
        rootfs.build_once(CACHE_DIR, fill_cache)


def build_with_npm(directory):
    run_npm(directory, CACHE_DIR, "--offline")


def build_with_pip(directory):
    options = ("--no-index", f"--find-links={CACHE_DIR}", "--target=vendor")
    run_tool(
        sys.executable, "-m", "pip", "install", *options, *PYTHON_LIBRARIES, directory=directory
    )
