"""Read and write the files that a node program shares with the running agent."""

from pathlib import Path

from agent.util.files import remove_path, sync_directory, write_atomic

MAX_FILE_CHARS = 1 << 17


def read_file(path: Path) -> str:
    """Return the beginning of a text file, or "" if the file does not exist."""
    try:
        with path.open(encoding="utf-8", errors="replace", newline="") as file:
            return file.read(MAX_FILE_CHARS)
    except FileNotFoundError:
        return ""


def write_durably(path: Path, text: str, mode: int = 0o644) -> None:
    """Replace a file so that a power cut leaves one whole text, even if the agent writes it too."""
    path.parent.mkdir(parents=True, exist_ok=True)
    write_atomic(path, text, sync=True, mode=mode, staged_suffix="operator")


def remove_durably(path: Path) -> None:
    """Remove a file or a link if it exists, so that a power cut does not bring it back."""
    if remove_path(path):
        sync_directory(path.parent)
