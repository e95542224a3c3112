"""Tell whether a directory has data, and whether the installed version of the service lists it."""

import contextlib
import json
import os
from pathlib import Path

from agent.directories.path_rules import PLACEHOLDER_SUFFIXES

INSTALLED_DESCRIPTION_PATH = "etc/bootstrap/setup/service.json"
MAX_EMPTY_DIRECTORIES = 5000


def contains_files(directory: Path) -> bool:
    """Return whether a tree has more than directories and placeholders, or cannot be searched."""
    pending = [str(directory)]
    for _ in range(MAX_EMPTY_DIRECTORIES):
        try:
            with os.scandir(pending.pop()) as entries:
                for entry in entries:
                    if entry.is_dir(follow_symlinks=False):
                        pending.append(entry.path)
                    elif not entry.path.endswith(PLACEHOLDER_SUFFIXES):
                        return True
        except FileNotFoundError:
            pass
        except OSError:
            return True
        if not pending:
            return False
    return True


def read_listed_directories(root: str | Path = "/") -> set[Path]:
    """Return the `directories` of the version that this node has or is installing."""
    with contextlib.suppress(OSError, ValueError, LookupError, TypeError):
        description = json.loads(Path(root, INSTALLED_DESCRIPTION_PATH).read_bytes())
        return set(map(Path, description["directories"]))
    return set()
