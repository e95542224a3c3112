"""Fill the agent's caches in the process from which all runs are forked, instead of in each run."""

import encodings.ascii  # noqa: F401
import gc
from contextlib import suppress

from agent.update.render_files import pack_node_programs
from agent.util.json_codec import _is_record_class, json_fields
from tests.agent.support.patch_agent import IMPORTED_AGENT

for value in vars(IMPORTED_AGENT).values():
    if isinstance(value, type) and _is_record_class(value):
        with suppress(NotImplementedError):  # Not every record is stored as JSON.
            json_fields(value)
pack_node_programs()
gc.freeze()  # A collection would make each run copy the memory that it shares with this process.
