"""Opens the operator's files that came with the version, without reading them into memory."""

import stat
import zipfile
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

from agent.installer.description import NodeService
from agent.installer.parts import join_parts
from agent.util.files import read_blocks


class LooseFile(NamedTuple):
    """A file in the installer's working directory."""

    path: Path

    @property
    def size_bytes(self) -> int:
        """The size of the content."""
        return self.path.stat().st_size

    def iter_blocks(self) -> Iterator[bytes]:
        """Yield the content in blocks."""
        return read_blocks(self.path.open("rb"))


class ArchivedFile(NamedTuple):
    """A file in the ZIP archive of a directory."""

    archive: zipfile.ZipFile
    entry: zipfile.ZipInfo

    @property
    def size_bytes(self) -> int:
        """The size of the content."""
        return self.entry.file_size

    def iter_blocks(self) -> Iterator[bytes]:
        """Yield the content in blocks."""
        return read_blocks(self.archive.open(self.entry))


class Link(NamedTuple):
    """A symlink to another path of the same directory in `files`."""

    target: str  # This is relative to the link's own directory.


SourceFile = LooseFile | ArchivedFile
OperatorFiles = dict[str, SourceFile | Link]
"""What the operator wants at each path on the node."""


def read_operator_files(service: NodeService) -> OperatorFiles:
    """Join the files that came in parts, and return the operator's files and links by path."""
    for name, part_names in service.parts.items():
        join_parts(name, part_names)
    contents: OperatorFiles = {}
    for directory, name in service.archives.items():
        archive = zipfile.ZipFile(name)
        for entry in archive.infolist():
            destination = f"{directory}/{entry.filename}"
            if stat.S_ISLNK(entry.external_attr >> 16):  # These bits hold the Unix mode.
                contents[destination] = Link(archive.read(entry).decode())
            else:
                contents[destination] = ArchivedFile(archive, entry)
    for destination, name in service.files.items():
        contents[destination] = LooseFile(Path(name))
    return contents


def delete_working_copies(service: NodeService) -> None:
    """Delete the sources from the working directory. /etc/bootstrap/setup has their downloads."""
    for name in (*service.files.values(), *service.archives.values(), *service.parts):
        Path(name).unlink(missing_ok=True)
