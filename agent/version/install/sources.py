"""Opens the operator's files that came with the version, without reading them into memory."""

import stat
import zipfile
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

from agent.util.files import READ_BLOCK_BYTES
from agent.version.download.parts import join_parts
from agent.version.install.description import NodeService

ZIP_HEADER_BYTES = 30  # An entry has this header, then its name, and then its content.


class SourceFile(NamedTuple):
    """A file in the working directory, or the part of an archive that holds one file."""

    path: str
    offset: int
    size_bytes: int

    def iter_blocks(self) -> Iterator[bytes]:
        """Yield the content in blocks."""
        with open(self.path, "rb") as file:  # noqa: PTH123 - This is faster than pathlib.
            file.seek(self.offset)
            for start in range(0, self.size_bytes, READ_BLOCK_BYTES):
                yield file.read(min(READ_BLOCK_BYTES, self.size_bytes - start))


class Link(NamedTuple):
    """A symlink to another path of the same directory in `files`."""

    target: str  # This is relative to the link's own directory.


OperatorFiles = dict[str, bytes | SourceFile | Link]
"""What the operator wants at each path on the node."""


def list_archive(name: str) -> Iterator[tuple[str, SourceFile | Link]]:
    """Yield the files and links in a directory's archive, which the command does not compress."""
    # With 100,000 files, an open `ZipFile` would take a third of the installer's memory.
    with zipfile.ZipFile(name) as archive:
        for entry in archive.infolist():
            if stat.S_ISLNK(entry.external_attr >> 16):  # These bits hold the Unix mode.
                yield entry.filename, Link(archive.read(entry).decode())
            else:
                offset = entry.header_offset + ZIP_HEADER_BYTES + len(entry.filename.encode())
                yield entry.filename, SourceFile(name, offset, entry.file_size)


def read_operator_files(service: NodeService) -> OperatorFiles:
    """Join the files that came in parts, and return the operator's files and links by path."""
    for name, part_names in service.parts.items():
        join_parts(name, part_names)
    contents: OperatorFiles = {}
    for directory, name in service.archives.items():
        contents |= {f"{directory}/{path}": content for path, content in list_archive(name)}
    for destination, name in service.files.items():
        contents[destination] = SourceFile(name, 0, Path(name).stat().st_size)
    return contents


def delete_working_copies(service: NodeService) -> None:
    """Delete the sources from the working directory. /etc/bootstrap/setup has their downloads."""
    for name in (*service.files.values(), *service.archives.values(), *service.parts):
        Path(name).unlink(missing_ok=True)
