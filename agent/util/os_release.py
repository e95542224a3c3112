"""Read which operating system the node runs."""

import re
from pathlib import Path

from agent.util.files import read_optional_text
from agent.util.paths import Paths


def read_os_release(paths: Paths) -> dict[str, str]:
    """Return the first word of each variable in /etc/os-release, such as `{"ID": "debian"}`."""
    text = read_optional_text(Path(paths.root, "etc/os-release")) or ""
    return dict(re.findall(r"^(\w+)=[\"']?([\w.]+)", text, re.MULTILINE))
