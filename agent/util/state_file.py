"""Keep a value in a file, so that it outlasts a pass of the main loop and the process."""

import json
from pathlib import Path
from typing import Any, Generic, TypeVar

from agent.util.containment import contain
from agent.util.files import read_optional_text, write_atomic
from agent.util.json_codec import read_json, to_json

StateValue = TypeVar("StateValue")


class StateFile(Generic[StateValue]):
    """A value in JSON that is read once, and is written only when it changes."""

    def __init__(self, path: Path, default: StateValue, annotation: Any = None) -> None:
        """Read the file, or use `default` if it is missing or damaged.

        The value has the type of `default`, unless `annotation` gives a more exact one.
        """
        self.path = path
        self._stored = self._read(annotation or type(default))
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

    def _read(self, annotation: Any) -> StateValue | None:
        stored: StateValue | None = read_json(self.path, annotation)
        return stored

    def _format(self, value: StateValue) -> str:
        return json.dumps(to_json(value))

    def _write(self, value: StateValue, *, sync: bool) -> None:
        if value != self._stored:
            write_atomic(self.path, self._format(value), sync=sync)
            self._stored = value


class TextStateFile(StateFile[str]):
    """A state file that holds plain text, because released agents read it that way."""

    def _read(self, _: Any) -> str | None:
        return read_optional_text(self.path)

    def _format(self, value: str) -> str:
        return value
