"""Keeps the JSON files in which the installer remembers its work from one run to the next.

Older and newer installers read the same files, so their names and keys must not change.
"""

import json
from pathlib import Path
from typing import Any

from agent.util.files import write_atomic
from agent.util.refusal import RefusalError

STATE_DIR = "etc/bootstrap/installer"


def load_state_file(root: Path, name: str) -> dict[str, Any]:
    """Return the JSON object in one of the installer's state files, or {} if there is no file."""
    path = root / STATE_DIR / name
    try:
        return dict(json.loads(path.read_bytes()))
    except FileNotFoundError:
        return {}
    except (ValueError, TypeError):
        message = f"{path} is damaged; restore or delete that file"
        raise RefusalError("state_file_damaged", message) from None


def create_state_dir(root: Path) -> Path:
    """Return the directory of the state files, which only root can enter."""
    directory = root / STATE_DIR
    directory.mkdir(mode=0o700, parents=True, exist_ok=True)
    return directory


def save_state_file(root: Path, name: str, state: dict[str, Any]) -> None:
    """Replace one of the installer's state files, so that it survives a power cut."""
    write_atomic(create_state_dir(root) / name, json.dumps(state), sync=True)
