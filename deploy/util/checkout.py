"""The project's source directory, and its sample node list, which the lab uses."""

from pathlib import Path

CHECKOUT_DIR = Path(__file__).resolve().parents[2]
DEFAULT_NODES_FILE = CHECKOUT_DIR / "nodes_info.json"
SAMPLE_NETWORK = "198.51.100.0/24"
"""The network of the public addresses in the sample node list."""
SAMPLE_WEB_SITE_IP = "203.0.113.10"
SAMPLE_BOOTSTRAP_URL = f"http://{SAMPLE_WEB_SITE_IP}/bootstrap"
"""Where the nodes of the sample node list download their releases."""
