"""The texts of a node's other files, by their names. A release contains them.

Those of units begin with `systemd/`.
"""

from pathlib import Path

SOURCE_ROOT = Path(__file__).resolve().parents[2]
STANDALONE_PROGRAMS = ("disk.py", "download.py", "port.py")
EMBEDDED_FILES = {
    file.name: file.read_text(encoding="utf-8")
    for file in sorted(SOURCE_ROOT.glob("agent/*/*"))
    if file.suffix in (".conf", ".html", ".sh") or file.name in STANDALONE_PROGRAMS
}
EMBEDDED_FILES |= {
    f"systemd/{file.name}": file.read_text(encoding="utf-8")
    for file in sorted(SOURCE_ROOT.glob("systemd/*"))
}
