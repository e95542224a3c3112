"""Refuses files that would leak or be lost, and warns of those that may be."""

import json
import re
import stat
from collections.abc import Iterator
from contextlib import contextmanager
from enum import Enum
from pathlib import Path
from typing import NamedTuple

from agent.version.download.parts import PART_BYTES
from deploy import CommandError
from deploy.review.project.configuration_warnings import may_be_configuration
from deploy.util.environment import quote_path

PRIVATE_KEY_PATTERN = re.compile(
    rb"-----BEGIN [A-Z0-9 ]{0,20}PRIVATE KEY(?: BLOCK)?-----(?:\s|\\[rn])"
    rb"(?s:(?!-----END).){0,500}?"  # Header lines or the syntax of source code may come first.
    rb"(?:[A-Za-z0-9+/]|\\/){40}"
)
"""Matches a PEM, OpenSSH or OpenPGP key, also in a JSON string, but not a manual's placeholder."""

ENV_FILE_PATTERN = re.compile(r"\.env(?!.*\.(dist|example|sample|template)$)(\..+)?")
LIBRARY_PATTERN = re.compile(r"/(node_modules|site-packages|vendor)/")
TESTS_PATTERN = re.compile(
    r"(^|/)_*(tests?|testing|test[-_]?data|(test[-_]?)?fixtures?|specs?|e2e)_*/", re.IGNORECASE
)
SQLITE_HEADER = b"SQLite format 3\0"
MAX_NAMED_FILES = 3


class ShippedFile(NamedTuple):
    """A local file that the nodes get."""

    setting: str
    path: str
    destination: str
    mode: int
    has_own_entry: bool  # The setting names this file, and not only its directory.
    entry_parent: str = ""  # The destination of the file's entry is in this directory.
    # If the file is part of a copied directory, this is its local path from that directory's name.
    copied_name: str = ""

    @property
    def is_in_library(self) -> bool:
        """Whether the file is below a directory in which package managers install libraries."""
        return bool(LIBRARY_PATTERN.search(self.destination, len(self.entry_parent)))

    @property
    def is_in_tests(self) -> bool:
        """Whether the file is below a directory of tests, both here and on the nodes."""
        names = (self.copied_name, self.destination.removeprefix(self.entry_parent))
        return all(map(TESTS_PATTERN.search, names))

    @property
    def is_owner_only(self) -> bool:
        """Whether only its owner may read the file here. On Windows, no file has such a mode."""
        return not self.mode & (stat.S_IRGRP | stat.S_IROTH)


class Mistake(Enum):
    """A mistake, with the message that follows the name of the file. The worst comes first."""

    DATABASE = (
        "is an SQLite database, which each version would overwrite on the nodes. If your service"
        " has written to it, first save the active node's copy of {destination}. Then leave the"
        " file out, and keep the database in one of the shared `directories`. If the service only"
        " reads it, and every user on a node may, {acceptance}."
    )
    PRIVATE_KEY = (
        "contains a private key, which every user on a node could read. Move it out of the source,"
        " and list the key's file in `secrets`. The nodes then have it in /etc/credstore, where"
        " only root can read it."
    )
    COPIED_KEY = (
        "contains a private key, which every user on a node could read. If the key is your own,"
        " move it out of the source, and list the key's file in `secrets`. The nodes then have it"
        " in /etc/credstore, where only root can read it. If it is a public sample, {acceptance}."
    )
    ENV_FILE = (
        "could be read by every user on a node. Move it out of the source, and list it in `secrets`"
        " without the leading dot. Your unit can then use EnvironmentFile=/etc/credstore/NAME. If"
        " it holds nothing confidential, {acceptance}."
    )
    EMBEDDED_KEY = (
        "contains a private key, which every user on a node can read. If the key is your own, and"
        " not a library's sample, list it in `secrets` instead. The nodes then have it in"
        " /etc/credstore, where only root can read it."
    )
    OWNER_ONLY = (
        "may be read only by its owner here, but every user on a node could read it. If it is"
        " confidential, move it out of the source, and list it in `secrets` instead. Otherwise, run"
        " `chmod a+r {path}`, or use chmod -R a+rX for a whole directory."
    )
    VIRTUAL_ENVIRONMENT = (
        "belongs to a Python virtual environment, which works only at the path and with the Python"
        " that it was created for. Leave it out, install your libraries with `pip install --target"
        " vendor`, and set PYTHONPATH in your unit: see docs/recipes.md#build-a-python-application."
    )


CERTAIN_MISTAKES = (Mistake.DATABASE, Mistake.PRIVATE_KEY, Mistake.COPIED_KEY, Mistake.ENV_FILE)


def find_mistake(file: ShippedFile, content: bytes) -> Mistake | None:
    """Return the most serious mistake that a file's name or content suggests, or None."""
    name = file.destination.rpartition("/")[2]
    if name == "pyvenv.cfg":
        return Mistake.VIRTUAL_ENVIRONMENT
    has_key = PRIVATE_KEY_PATTERN.search(content, 0, PART_BYTES)
    # Libraries and test suites come with their authors' own settings, and with sample keys.
    is_exempt = file.is_in_library or file.is_in_tests
    is_meant = file.has_own_entry and file.mode & stat.S_IROTH
    is_accepted = is_meant and file.copied_name
    if is_exempt or is_accepted:
        return Mistake.EMBEDDED_KEY if has_key and not is_accepted else None
    if not is_meant and content.startswith(SQLITE_HEADER):
        return Mistake.DATABASE
    if has_key and b"\0" not in content:
        return Mistake.COPIED_KEY if file.copied_name else Mistake.PRIVATE_KEY
    names = (name, Path(file.path).name) if file.has_own_entry else (name,)
    if not is_meant and any(map(ENV_FILE_PATTERN.fullmatch, names)):
        return Mistake.ENV_FILE
    return Mistake.EMBEDDED_KEY if has_key else None


def describe_acceptance(file: ShippedFile, directory: Path) -> str:
    """Return the steps after which a database, a key or a `.env` file is shipped on purpose."""
    steps = []
    if not file.has_own_entry:
        # A name in `files` is relative to the settings file, wherever the command runs.
        source = Path(file.path)
        if source.is_relative_to(directory):
            source = source.relative_to(directory)
        entry = [
            json.dumps(name, ensure_ascii=False) for name in (file.destination, source.as_posix())
        ]
        steps.append(f"add {' = '.join(entry)} to `files`")
    if not file.mode & stat.S_IROTH:
        steps.append(f"run `chmod a+r {quote_path(Path(file.path))}`")
    return ", and ".join(steps)


def is_readable_for_others(path: Path) -> bool:
    """Return whether a file exists, and somebody other than its owner may read it."""
    return path.is_file() and bool(path.stat().st_mode & (stat.S_IRGRP | stat.S_IROTH))


class LikelyMistakes:
    """Collects the mistakes in the files of a version, to give one message for each kind."""

    def __init__(self, settings_file: Path | None) -> None:
        self.directory = settings_file.parent if settings_file else Path()
        self.files: dict[Mistake, dict[str, ShippedFile]] = {}  # The inner key is the local path.
        # Unless some file is readable for others, a private mode is only the computer's default.
        self.has_readable_file = bool(settings_file and is_readable_for_others(settings_file))
        # These files can be judged only together with others, by `review_configuration`.
        self.configuration: dict[str, bytes] = {}
        self.destinations: dict[str, str] = {}  # This has the same keys.
        self.refusals: list[str] = []

    @contextmanager
    def defer_refusal(self) -> Iterator[None]:
        """Keep a `CommandError` of the block for later, so that one run names all needed edits."""
        try:
            yield
        except CommandError as error:
            self.refusals.append(str(error))

    def check_file(self, file: ShippedFile, content: bytes) -> None:
        """Examine a file, given its content."""
        mistake = find_mistake(file, content)
        if not file.is_in_library:
            self.has_readable_file |= not file.is_owner_only
            if file.is_owner_only and mistake not in CERTAIN_MISTAKES:
                self.files.setdefault(Mistake.OWNER_ONLY, {}).setdefault(file.path, file)
        if mistake:
            self.files.setdefault(mistake, {}).setdefault(file.path, file)
        if may_be_configuration(file.setting, file.destination, content):
            self.configuration[file.path] = content
            self.destinations[file.path] = file.destination

    def refuse_certain_ones(self) -> None:
        """Raise `CommandError` for the deferred refusals, and for exposed or overwritten files."""
        refused = [*CERTAIN_MISTAKES, *([Mistake.OWNER_ONLY] if self.has_readable_file else [])]
        found = [self.describe(mistake) for mistake in refused if mistake in self.files]
        if found or self.refusals:
            raise CommandError("\n".join([*found, *self.refusals]))

    def list_warnings(self) -> Iterator[str]:
        """Yield one warning for each kind of mistake."""
        for mistake in self.files:
            yield f"warning: {self.describe(mistake)}"

    def describe(self, mistake: Mistake) -> str:
        """Return the message for one kind of mistake, naming the first few files."""
        file, *others = self.files[mistake].values()
        problem = mistake.value.format(
            destination=file.destination,
            path=quote_path(Path(file.path)),
            acceptance=describe_acceptance(file, self.directory),
        )
        message = f"{file.path} in `{file.setting}` {problem}"
        if not others:
            return message
        names = ", ".join(other.path for other in others[:MAX_NAMED_FILES])
        if len(others) > MAX_NAMED_FILES:
            names += f" and {len(others) - MAX_NAMED_FILES} more"
        return f"{message} The same applies to {names}."
