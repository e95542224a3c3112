"""The checkout, and the nodes that its lab has."""

from pathlib import Path

CHECKOUT_DIR = Path(__file__).resolve().parents[2]
DEFAULT_NODES_FILE = CHECKOUT_DIR / "nodes_info.json"
