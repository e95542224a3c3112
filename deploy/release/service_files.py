"""Reads the local files that `[service]` refers to, and names them as application files."""

import codecs
import io
import os
import re
import zipfile
from collections.abc import Collection, Iterator
from contextlib import suppress
from pathlib import Path, PurePosixPath

from agent.disk.path_rules import MOUNT_POINT
from agent.installer.units import UNIT_DIR
from agent.update.render_files import render_node_files
from deploy import CommandError
from deploy.cluster.secret_files import SecretFiles
from deploy.cluster.service import Service
from deploy.cluster.settings import Settings
from deploy.cluster.setup_files import MAX_SETUP_FILE_BYTES
from deploy.util.files import UTF16_BOMS, expand_user_path

SKIPPED_NAMES = (".git", "__pycache__")
MAX_FILE_STEM_CHARS = 80
UNIX_ZIP_SYSTEM = 3

TEMPORARY_TREES = ("/dev", "/proc", "/run", "/sys", "/tmp")  # noqa: S108
HEALTH_CHECKS_DIR = "/etc/bootstrap/health.d"
CLUSTER_TREES = (
    "/etc/apache2-bootstrap",
    "/etc/bootstrap",
    "/var/www/bootstrap",
    "/var/www/html/probe.html",
)


def convert_to_unix_text(content: bytes, target: str) -> bytes:
    """Undo what a Windows editor does to a script or to a text file in /etc, and keep all else."""
    encoding = "utf-16" if content.startswith(UTF16_BOMS) else "utf-8"
    with suppress(UnicodeDecodeError):
        text = content.decode(encoding).removeprefix(codecs.BOM_UTF8.decode())
        if "\0" not in text and (target.startswith("/etc/") or text.startswith("#!")):
            return text.replace("\r\n", "\n").encode()
    return content


def pack_directory(contents: dict[str, bytes]) -> bytes:
    """Return a ZIP archive of files. The same files give the same bytes on every computer."""
    buffer = io.BytesIO()
    with zipfile.ZipFile(buffer, "w") as archive:
        for name in sorted(contents):
            entry = zipfile.ZipInfo(name)
            entry.create_system = UNIX_ZIP_SYSTEM
            archive.writestr(entry, contents[name])
    return buffer.getvalue()


def raise_walk_error(error: OSError) -> None:
    """Keep `os.walk` from silently skipping a directory that it cannot read."""
    raise error


def walk_source_directory(directory: Path) -> Iterator[Path]:
    """Yield the files in a directory, and its links to directories, which cannot be read."""
    for parent, subdirectories, names in os.walk(directory, onerror=raise_walk_error):
        subdirectories[:] = [name for name in subdirectories if name not in SKIPPED_NAMES]
        links = [name for name in subdirectories if Path(parent, name).is_symlink()]
        yield from (Path(parent, name) for name in (*names, *links) if name not in SKIPPED_NAMES)


class ServiceFiles:
    """The application files that carry the unit files and the `files` of a service."""

    def __init__(
        self,
        service: Service,
        settings: Settings,
        secrets: SecretFiles,
        reserved_names: Collection[str],
    ) -> None:
        """Read the files. Raise `CommandError` if one is missing or cannot be installed."""
        self.service = service
        self.secrets = secrets
        self.reserved_names = reserved_names
        node_files = render_node_files(settings.period_seconds, settings.cluster_port, "", ())
        self.cluster_paths = (*CLUSTER_TREES, *node_files)
        self.contents: dict[str, bytes] = {}  # These are by the name of the application file.
        self.files: dict[str, str] = {}
        self.archives: dict[str, str] = {}
        for path in self.list_unit_files():
            self.add_entry(f"{UNIT_DIR}/{path.name}", path, "units")
        for target, source in service.files.items():
            self.add_entry(target, service.config.path.parent / expand_user_path(source), "files")

    def list_unit_files(self) -> list[Path]:
        """Return the files next to cluster.toml of the units, their templates and their jobs."""
        names = set()
        for unit in self.service.units:
            stem, _, suffix = unit.rpartition(".")
            template = f"{stem.partition('@')[0]}@"
            names |= {unit, f"{stem}.service"}
            if "@" in stem or suffix == "socket":
                names |= {f"{template}.{suffix}", f"{template}.service"}
        paths = (self.service.config.path.parent / name for name in sorted(names))
        return [path for path in paths if path.is_file()]

    def add_entry(self, target: str, source: Path, key: str) -> None:
        """Add a local file or directory, or raise `CommandError` with the line that names it."""
        try:
            if source.is_dir():
                self.add_directory(str(PurePosixPath(target)), source)
            elif target.endswith("/") and source.exists():
                raise CommandError(
                    f"{target} is a directory. Add the name of the file to the path."
                )
            else:
                path = str(PurePosixPath(target))
                self.files[path] = self.store(source.name, self.read_file(source, path))
        except OSError as error:
            message = (
                f"cannot read {error.filename}: {error.strerror}. Create the file, or correct its"
                " name. A relative name begins in the directory of this settings file."
            )
            raise self.service.config.make_error(message, key, target) from error
        except CommandError as error:
            raise self.service.config.make_error(str(error), key, target) from error

    def add_directory(self, target: str, source: Path) -> None:
        """Add the files in a local directory as one archive."""
        contents: dict[str, bytes] = {}
        total_bytes = 0
        for path in walk_source_directory(source):
            name = path.relative_to(source).as_posix()
            if not name.isprintable():
                raise CommandError(f"the name {name!a} in {source} is not valid text. Rename it.")
            contents[name] = self.read_file(path, f"{target}/{name}")
            total_bytes += len(contents[name])
            validate_size(source, total_bytes)
        if not contents:
            raise CommandError(f"the directory {source} has no files. Add some, or remove it here.")
        archive = pack_directory(contents)
        validate_size(source, len(archive))
        self.archives[target] = self.store(f"{PurePosixPath(target).name}.zip", archive)

    def read_file(self, source: Path, target: str) -> bytes:
        """Return the content for a path on the node. Raises `CommandError` or `OSError`."""
        self.validate_target(PurePosixPath(target))
        if source.exists() and not source.is_file():
            raise CommandError(f"{source} is not a regular file. Replace it with a copy.")
        with source.open("rb") as file:
            content = file.read(MAX_SETUP_FILE_BYTES + 1)
        validate_size(source, len(content))
        if content in self.secrets.values():
            raise CommandError(
                f"{source} has the same content as a secret, and every user on a node could read"
                " it. Keep it out of `files`. The nodes have the secrets in /etc/credstore."
            )
        return convert_to_unix_text(content, target)

    def validate_target(self, target: PurePosixPath) -> None:
        """Raise `CommandError` if a file at this path would be hidden, be lost, or do harm."""
        for directory in (*self.service.directories, MOUNT_POINT):
            if target.is_relative_to(directory):
                raise CommandError(
                    f"{target} is inside {directory}, so the shared disk would hide it. Choose a"
                    " path outside the shared directories, or share only those that hold data."
                )
        if any(map(target.is_relative_to, TEMPORARY_TREES)):
            raise CommandError(f"{target} would be gone after a reboot. Choose another path.")
        is_health_check = str(target.parent) == HEALTH_CHECKS_DIR
        if any(map(target.is_relative_to, self.cluster_paths)) and not is_health_check:
            raise CommandError(f"{target} belongs to the cluster. Choose another path.")

    def store(self, name: str, content: bytes) -> str:
        """Keep an application file under a valid and unused name, and return that name."""
        stem = re.sub(r"^\W|[^\w.@+~-]", "_", name[-MAX_FILE_STEM_CHARS:], flags=re.ASCII)
        unique_name = stem
        number = 1
        while unique_name in self.contents or unique_name in self.reserved_names:
            number += 1
            unique_name = f"{number}-{stem}"
        self.contents[unique_name] = content
        return unique_name


def validate_size(source: Path, size_bytes: int) -> None:
    """Raise `CommandError` if a file or directory is too large for the nodes to download."""
    if size_bytes > MAX_SETUP_FILE_BYTES:
        raise CommandError(
            f"{source} is larger than the limit of {MAX_SETUP_FILE_BYTES >> 20} MB. Download it in"
            " a `setup` script instead."
        )
