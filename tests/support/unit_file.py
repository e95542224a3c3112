"""Parse systemd unit files."""

from configparser import ConfigParser


class Unit(ConfigParser):
    """A parsed unit file. The last value of a repeated key wins."""

    def __init__(self, text):
        super().__init__(interpolation=None, strict=False)
        self.optionxform = str  # systemd's keys are case-sensitive.
        self.read_string(text)
