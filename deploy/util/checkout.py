"""The paths of the project's source directory and of the lab's default node list."""

from pathlib import Path

CHECKOUT_DIR = Path(__file__).resolve().parents[2]
DEFAULT_NODES_FILE = CHECKOUT_DIR / "nodes_info.json"
