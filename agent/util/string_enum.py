"""Provide a stand-in for `enum.StrEnum`, which Python 3.10 lacks."""

from enum import Enum


class StringEnum(str, Enum):
    """An enum whose members are strings, and print as their values on every Python version.

    Compare members with `==` or `in`, never with `is`. The simulator loads several copies of the
    agent into one process, and each copy has its own enum classes.
    """

    def __str__(self) -> str:
        return str(self.value)
