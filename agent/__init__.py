"""The agent runs on every node and decides whether that node is active.

A release bundles the modules of this package into one file, `loader.py`. Unlike a namespace
package, a package with an `__init__.py` is not shadowed by an `agent` module later on `sys.path`.
"""

__version__ = "0.9.0"


class ConfigError(Exception):
    """A file or setting is invalid. The message names it and says what would be valid."""


class BusyError(ConfigError):
    """The command would interfere with work in progress, such as another agent process."""
