"""Keep the files of a large build in a temporary file, so that only one at a time is in memory."""

import errno
import os
import weakref
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from functools import cached_property
from hashlib import sha256
from itertools import pairwise
from tempfile import SpooledTemporaryFile, gettempdir
from threading import Lock

from deploy import CommandError

MAX_MEMORY_BYTES = 16 << 20


class Spool:
    """A file without a name, which stays in memory while it is small."""

    def __init__(self) -> None:
        self.file = SpooledTemporaryFile(MAX_MEMORY_BYTES)  # noqa: SIM115
        self.lock = Lock()
        weakref.finalize(self, self.file.close)


@dataclass(frozen=True)
class Extent:
    """A range of bytes in a spool."""

    spool: Spool
    start: int
    size_bytes: int

    def read(self) -> bytes:
        """Return the bytes in this range."""
        with self.spool.lock:
            self.spool.file.seek(self.start)
            return self.spool.file.read(self.size_bytes)

    @cached_property
    def checksum(self) -> str:
        """The SHA-256 checksum, which `azure up` needs for each node and each draft release."""
        return sha256(self.read()).hexdigest()

    def split(self, offsets: Iterable[int]) -> Iterator[Extent]:
        """Yield the ranges before, between and behind these offsets."""
        for start, end in pairwise([0, *offsets, self.size_bytes]):
            yield Extent(self.spool, self.start + start, end - start)


class SpooledFiles(Mapping[str, bytes]):
    """The contents of files by name. Merge them with `|`, because `**` would load them all."""

    def __init__(self, contents: Mapping[str, bytes] = {}) -> None:
        self.spool = Spool()
        self.extents: dict[str, Extent] = {}
        if isinstance(contents, SpooledFiles):
            self.extents |= contents.extents
            return
        for name, content in contents.items():
            self.add(name, [content])

    def add(self, name: str, chunks: Iterable[bytes]) -> None:
        """Store the file that consists of these chunks. Raises `CommandError` without space."""
        try:
            with self.spool.lock:
                start = self.spool.file.seek(0, os.SEEK_END)
                size_bytes = sum(map(self.spool.file.write, chunks))
                self.spool.file.flush()
        except OSError as error:
            if error.errno not in (errno.ENOSPC, errno.EDQUOT):
                raise
            raise CommandError(
                f"{gettempdir()} has no room for a copy of your files. Free some space, or name"
                " another directory in the environment variable TMPDIR."
            ) from error
        self.extents[name] = Extent(self.spool, start, size_bytes)

    def __or__(self, other: Mapping[str, bytes]) -> SpooledFiles:
        merged = SpooledFiles(self)
        merged.extents |= SpooledFiles(other).extents
        return merged

    def __getitem__(self, name: str) -> bytes:
        return self.extents[name].read()

    def __contains__(self, name: object) -> bool:
        return name in self.extents

    def __iter__(self) -> Iterator[str]:
        return iter(self.extents)

    def __len__(self) -> int:
        return len(self.extents)
