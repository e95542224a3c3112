"""Provides the text of the scripts, templates and systemd units that the agent installs.

The keys are file names, with the prefix `systemd/` for units. In the bundled `loader.py`, this
module is replaced by one that contains the texts as literals.
"""

from pathlib import Path

SOURCE_ROOT = Path(__file__).resolve().parents[2]
STANDALONE_PROGRAMS = ("disk.py", "download.py", "port.py", "setup.py")
EMBEDDED_FILES = {
    file.name: file.read_text(encoding="utf-8")
    for file in sorted(SOURCE_ROOT.glob("agent/*/*"))
    if file.suffix in (".conf", ".html", ".sh") or file.name in STANDALONE_PROGRAMS
}
EMBEDDED_FILES |= {
    f"systemd/{file.name}": file.read_text(encoding="utf-8")
    for file in sorted(SOURCE_ROOT.glob("systemd/*"))
}
