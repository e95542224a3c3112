"""Runs system tools for the installer, and keeps its records."""

import json
import subprocess
from pathlib import Path
from typing import Any

from agent.installer.description import InstallError
from agent.util.files import write_atomic

RECORDS_DIR = "etc/bootstrap/installer"
COMMAND_TIMEOUT_SECONDS = 300


def call_tool(*argv: str) -> str:
    """Run a system tool, and return its output. Raises `InstallError`."""
    try:
        return subprocess.check_output(argv, text=True, timeout=COMMAND_TIMEOUT_SECONDS)
    except subprocess.SubprocessError:
        raise InstallError(f"`{' '.join(argv)}` failed") from None


def load_record(root: Path, name: str) -> dict[str, Any]:
    """Return a record that this or an earlier version of the installer has saved, or {}."""
    path = root / RECORDS_DIR / name
    try:
        return dict(json.loads(path.read_bytes()))
    except FileNotFoundError:
        return {}
    except (ValueError, TypeError):
        raise InstallError(f"{path} is damaged; restore or delete that file") from None


def create_records_dir(root: Path) -> Path:
    """Return the directory of the records, which only root can enter."""
    directory = root / RECORDS_DIR
    directory.mkdir(mode=0o700, parents=True, exist_ok=True)
    return directory


def save_record(root: Path, name: str, record: dict[str, Any]) -> None:
    """Replace a record, so that it survives a power cut."""
    write_atomic(create_records_dir(root) / name, json.dumps(record), sync=True)
