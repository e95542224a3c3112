"""Searches a node for unlisted data, and prints the result as one line of JSON.

The command runs this program as root on a node whose agent has no such search. The argument is a
JSON object with the lists `directories` and `local_directories`.
"""

import json
import sys
from pathlib import Path

from agent.data.profile import read_service_profile
from agent.data.search import DataSearch, describe_lists
from agent.util.json_codec import to_json

REMOTE_SEARCH_SECONDS = 60


def read_earlier_use(root: Path) -> tuple[float, float]:
    """Return the times of the node's first boot, and of the start of its last installation.

    No search has seen what earlier versions of the service have written between the two. Their
    installations' files cannot be told from that data, so the operator has to decide.
    """
    paths = (root / "etc/machine-id", root / "etc/bootstrap/setup.sha256")
    first_boot, installation = (path.stat().st_mtime if path.exists() else 0.0 for path in paths)
    return first_boot, installation


def main() -> None:
    """Search the node, and print the result."""
    root = Path("/")
    lists = describe_lists(root, **json.loads(sys.argv[1]))
    search = DataSearch(root, read_service_profile(root), lists, REMOTE_SEARCH_SECONDS)
    search.earlier_use = read_earlier_use(root)
    print(json.dumps(to_json(search.run(has_served=True))))


if __name__ == "__main__":
    main()
