"""The agent runs on every node and decides whether that node is active.

A release packs the modules of this package into one file, `loader.py`. Unlike a namespace
package, a package with an `__init__.py` is not shadowed by an `agent` module later on `sys.path`.
"""

from pathlib import Path

__version__ = "0.19.0"


class ConfigError(Exception):
    """A file or setting is invalid. The message names it and says what would be valid.

    The message may quote a file's content, so it must not be published. `path` is the invalid file
    and `setting` is the name of the invalid setting as it was written, where these are known.
    """

    def __init__(
        self, message: object, *, path: Path | None = None, setting: str | None = None
    ) -> None:
        super().__init__(message)
        self.path = path
        self.setting = setting


class UnknownIdentityError(ConfigError):
    """The node has no cached identity, and Azure's instance metadata service did not provide it."""


class BusyError(ConfigError):
    """The command would interfere with work in progress, such as another agent process."""
