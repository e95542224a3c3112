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


def main() -> None:
    """Search the node, and print the result."""
    root = Path("/")
    lists = describe_lists(root, **json.loads(sys.argv[1]))
    search = DataSearch(root, read_service_profile(root), lists, REMOTE_SEARCH_SECONDS)
    print(json.dumps(to_json(search.run(has_served=True))))


if __name__ == "__main__":
    main()
