"""Fill the agent's caches in the process from which all runs are forked, instead of in each run."""

import encodings.ascii  # noqa: F401
import gc
from contextlib import suppress

from tests.agent.support import loader

for value in list(vars(loader).values()):
    if isinstance(value, type) and loader._is_record_class(value):
        with suppress(NotImplementedError):  # Not every record is stored as JSON.
            loader.json_fields(value)
gc.freeze()  # A collection would make each run copy the memory that it shares with this process.
