"""Keep a value in a JSON file, so that it outlasts a pass of the main loop and the process."""

import json
from pathlib import Path
from typing import Any, Generic, TypeVar

from agent.util.containment import contain
from agent.util.files import write_atomic
from agent.util.json_codec import read_json, to_json

StateValue = TypeVar("StateValue")


class StateFile(Generic[StateValue]):
    """A value that is read once, and is written only when it changes."""

    def __init__(self, path: Path, default: StateValue, annotation: Any = None) -> None:
        """Read the file, or use `default` if it is missing or damaged.

        The value has the type of `default`, unless `annotation` gives a more exact one.
        """
        self.path = path
        self._stored: StateValue | None = read_json(path, annotation or type(default))
        self.value = default if self._stored is None else self._stored

    def save(self, value: StateValue) -> None:
        """Change the value. If the file cannot be written, the node warns and carries on."""
        self.value = value
        with contain(f"save_{self.path.stem}"):
            self._write(value, sync=False)

    def commit(self, value: StateValue) -> None:
        """Change the value only once it would survive a power cut. Raises `OSError`."""
        self._write(value, sync=True)
        self.value = value

    def _write(self, value: StateValue, *, sync: bool) -> None:
        if value != self._stored:
            write_atomic(self.path, json.dumps(to_json(value)), sync=sync)
            self._stored = value
