"""The agent: what each node runs. A release joins its modules into one `loader.py`.

With this file the folder comes before other modules `agent` on the path.
"""

__version__ = "0.8.0"


class ConfigError(Exception):
    """One sentence: the file, the value, and what would be right."""


class BusyError(ConfigError):
    """Something is under way here, as another run or a tenure, that is not for us to end."""
