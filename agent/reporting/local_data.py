"""Word the result of the search for unlisted data for `check` and `lab up`."""

from pathlib import Path

from agent import ConfigError
from agent.data.profile import read_installed_description, read_service_profile
from agent.data.record import (
    DATA_SEARCH_SECONDS,
    DataRecord,
    read_node_lists,
    select_unlisted,
    update_places,
)
from agent.data.scope import SearchScope
from agent.data.search import search_used_node
from agent.data.unlisted import explain_unlisted_data
from agent.util.json_codec import read_json
from agent.util.paths import Paths

LOCAL_DATA_COMMAND = "--local-data"
SCRIPT_PROJECT_HINT = (
    'If you have no [service] table, see "Share a directory" in docs/setup-scripts.md.'
)


def advise_on_local_data(paths: Paths, seconds: float = DATA_SEARCH_SECONDS) -> list[str]:
    """Return the lines about unlisted data. A passive node repeats what it has found before."""
    root = Path(paths.root)
    found = read_node_lists(root)
    if paths.start_allowed_flag.exists():
        try:
            profile = read_service_profile(root)
        except OSError:
            return ["The search for unlisted data has failed, because systemd did not answer."]
        found = search_used_node(SearchScope(root, profile, found, seconds))
    record = read_json(paths.data_record, DataRecord) or DataRecord()
    data = select_unlisted(root, update_places(root, record, found), found)
    lines = list(explain_unlisted_data(data)) if data.places else []
    if lines and not read_installed_description(root):
        lines.append(SCRIPT_PROJECT_HINT)
    if not found.is_complete:
        lines.append(f"The search for unlisted data has not finished within {seconds:g} s.")
    return lines


def print_local_data_advice(paths: Paths) -> None:
    """Print only the advice. Raise `ConfigError` unless this node serves throughout the search."""
    was_serving = paths.probe.exists()
    lines = advise_on_local_data(paths)
    if not was_serving or not paths.probe.exists():
        raise ConfigError("this node is not active; run the command on the active node")
    for line in lines:
        print(line)
