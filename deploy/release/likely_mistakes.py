"""Warns of application files that the operator probably did not mean to ship as they are."""

import re
import stat
from collections.abc import Iterator
from enum import Enum

from agent.installer.parts import PART_BYTES
from deploy.release.configuration_warnings import may_be_configuration

PRIVATE_KEY_PATTERN = re.compile(
    rb"-----BEGIN [A-Z0-9 ]{0,20}PRIVATE KEY(?: BLOCK)?-----(?:\s|\\[rn])"
    rb"(?s:(?!-----END).){0,500}?"  # Header lines or the syntax of source code may come first.
    rb"(?:[A-Za-z0-9+/]|\\/){40}"
)
"""Matches a PEM, OpenSSH or OpenPGP key, also in a JSON string, but not a manual's placeholder."""

ENV_FILE_PATTERN = re.compile(r"\.env(?!.*\.(dist|example|sample|template)$)(\..+)?")
LIBRARY_PATTERN = re.compile(r"/(node_modules|site-packages)/")
SQLITE_HEADER = b"SQLite format 3\0"
MAX_NAMED_FILES = 3


class Mistake(Enum):
    """A likely mistake, with the warning that follows the name of the file."""

    PRIVATE_KEY = (
        "contains a private key, which every user on a node can read. List the key's file in"
        " `secrets` instead. The nodes then have it in /etc/credstore, where only root can read it."
    )
    ENV_FILE = (
        "may hold passwords, but every user on a node can read it. If it does, move it out of the"
        " source, and list it in `secrets` without the leading dot. Your unit can then use"
        " EnvironmentFile=/etc/credstore/NAME."
    )
    OWNER_ONLY = (
        "may be read only by its owner here, but by every user on a node. If it is confidential,"
        " list it in `secrets` instead. Otherwise, run `chmod -R a+rX` on it or on its directory."
    )
    DATABASE = (
        "is an SQLite database, and each version overwrites it on the nodes. If your service writes"
        " to it, leave it out, and use a path in one of the shared `directories`. If the service"
        " has already run, first copy the active node's file there. A database that is only read"
        " may stay, but every user on a node can read it."
    )
    VIRTUAL_ENVIRONMENT = (
        "belongs to a Python virtual environment, which works only at the path and with the Python"
        " that it was created for. Leave it out, install your libraries with `pip install --target"
        " vendor`, and set PYTHONPATH in your unit: see docs/recipes.md#build-a-python-application."
    )


def find_mistake(destination: str, mode: int, content: bytes) -> Mistake | None:
    """Return the most serious mistake that a file with this path on the node may be, or None."""
    name = destination.rpartition("/")[2]
    if name == "pyvenv.cfg":
        return Mistake.VIRTUAL_ENVIRONMENT
    if PRIVATE_KEY_PATTERN.search(content, 0, PART_BYTES):
        return Mistake.PRIVATE_KEY
    if LIBRARY_PATTERN.search(destination):
        return None  # Some libraries are published with their authors' own settings.
    # Composer, Bundler and the manual's `pip install --target` put libraries into `vendor`.
    if content.startswith(SQLITE_HEADER) and "/vendor/" not in destination:
        return Mistake.DATABASE
    if ENV_FILE_PATTERN.fullmatch(name):
        return Mistake.ENV_FILE
    is_owner_only = not mode & (stat.S_IRGRP | stat.S_IROTH)
    return Mistake.OWNER_ONLY if is_owner_only else None


class LikelyMistakes:
    """Collects the mistakes in the files of a version, to give one warning for each kind."""

    def __init__(self) -> None:
        self.files: dict[Mistake, list[tuple[str, str]]] = {}
        # These files can be judged only together with others, by `review_configuration`.
        self.configuration: dict[str, bytes] = {}
        self.destinations: dict[str, str] = {}  # This has the same keys.

    def check_file(
        self, setting: str, path: str, destination: str, mode: int, content: bytes
    ) -> None:
        """Examine the local file `path`, which the named setting sends to `destination`."""
        if mistake := find_mistake(destination, mode, content):
            self.files.setdefault(mistake, []).append((setting, path))
        if may_be_configuration(setting, destination, content):
            self.configuration[path] = content
            self.destinations[path] = destination

    def list_warnings(self, *, may_be_public: bool) -> Iterator[str]:
        """Yield one warning for each kind of mistake, naming the first few files."""
        for mistake, files in self.files.items():
            (setting, path), *others = dict.fromkeys(files)
            warning = f"warning: {path} in `{setting}` {mistake.value}"
            if others:
                names = ", ".join(path for _, path in others[:MAX_NAMED_FILES])
                if len(others) > MAX_NAMED_FILES:
                    names += f" and {len(others) - MAX_NAMED_FILES} more"
                warning += f" The same applies to {names}."
            if may_be_public:
                warning += " Without [service], the release web site may get an unencrypted copy."
            yield warning
