"""Reads settings from a unit's file and drop-ins, in the order that systemd.unit(5) describes.

`systemctl show` prints "[unprintable]" for some settings, such as `LoadCredential=`.
"""

import os
import re
from pathlib import Path

from agent.service.unit_files import list_unit_directories
from agent.util.files import read_optional_text
from agent.util.paths import Paths


def list_unit_files(paths: Paths, unit_name: str) -> list[Path]:
    """Return the file of a unit or of its template, followed by the drop-ins of both."""
    template_name = re.sub(r"@.*\.", "@.", unit_name)
    directories = list_unit_directories(paths)
    names = dict.fromkeys((unit_name, template_name))
    candidates = [directory / name for name in names for directory in directories]
    # `Path.exists` raises an error for a link to a network share that is down.
    main_files = [path for path in candidates if os.path.exists(path)]  # noqa: PTH110 - See above.
    drop_ins: dict[str, Path] = {}
    for candidate in candidates:
        for path in candidate.with_name(f"{candidate.name}.d").glob("*.conf"):
            drop_ins.setdefault(path.name, path)
    return main_files[:1] + [drop_ins[name] for name in sorted(drop_ins)]


def read_unit_settings(paths: Paths, unit_name: str) -> dict[str, list[str]]:
    """Return the values assigned to each setting of a unit. An empty assignment clears the list.

    Of the specifiers, only `%i` is replaced. Sections are ignored.
    """
    instance = unit_name.rpartition(".")[0].partition("@")[2]
    settings: dict[str, list[str]] = {}
    for path in list_unit_files(paths, unit_name):
        text = (read_optional_text(path) or "").replace("\\\n", " ")
        for key, value in re.findall(r"^[ \t]*([\w-]+)[ \t]*=(.*)", text, re.MULTILINE):
            if value.strip():
                settings.setdefault(key, []).append(value.strip().replace("%i", instance))
            else:
                settings[key] = []
    return settings
