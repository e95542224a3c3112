"""Reads and packages the files of the `setup` setting, which install the operator's service.

Every node gets the files and runs the first one once. They are embedded in the cloud-init user data
if they fit and belong to no `[service]`. Otherwise nodes download their encrypted copies
from the release site.
"""

import os
import re
from base64 import b64encode
from collections.abc import Iterable, Mapping
from hashlib import sha256
from json import detect_encoding
from typing import Any

from agent.util.files import EXECUTABLE_PREFIXES
from agent.version.download.parts import PART_BYTES
from deploy import CommandError
from deploy.util.files import expand_user_path
from deploy.util.spooled_files import SpooledFiles
from deploy.util.text import (
    MARKED_WIDE_ENCODINGS,
    convert_windows_text,
    describe_encoding,
    is_script,
)

SetupFiles = Mapping[str, bytes]
"""The content of each setup file by file name. The first file is the one to run."""

SETUP_DIR = "/etc/bootstrap/setup"
PUBLIC_SETUP_PREFIX = "bootstrap/setup/"
CHECKSUM_FILE_NAME = "setup.sha256"
"""The file that lists the checksums of the setup files, in `sha256sum` format."""

FILE_NAME_PATTERN = re.compile(r"(?!.{101})\.?[A-Za-z0-9_][A-Za-z0-9._@+~-]*")


def read_setup_files(
    paths: Iterable[str], *, has_script: bool = True, has_installer: bool = False
) -> dict[str, bytes]:
    """Read the version's setup files and return their contents by file name.

    Only the installer of `[service]` can join the parts of a large file. Raise `CommandError` if a
    file is unreadable, badly named or too large, or could not run on a node.
    """
    setup: dict[str, bytes] = {}
    for raw_path in paths:
        path = expand_user_path(raw_path)
        try:
            with path.open("rb") as file:
                limit_bytes = PART_BYTES
                if has_installer:
                    limit_bytes = max(limit_bytes, os.fstat(file.fileno()).st_size)
                content = file.read(limit_bytes + 1)
        except OSError as error:
            raise CommandError(f"Cannot read the setup file {path}: {error.strerror}.") from error
        if not FILE_NAME_PATTERN.fullmatch(path.name):
            raise CommandError(
                f"The setup file {path} has an invalid name. Use at most 100 letters, digits and"
                " the characters . _ - @ + ~, and do not begin the name with - @ + or ~."
            )
        if path.name in setup:
            raise CommandError(
                f"Two setup files are named {path.name}. Rename {path} or the other file, because"
                " the nodes store all setup files in one directory."
            )
        if len(content) > limit_bytes:
            raise CommandError(
                f"The setup file {path} is larger than the limit of {PART_BYTES >> 20} MB. Add a"
                " [service] table to the settings file, even an empty one. Regular files may then"
                " have 1024 MB in all."
            )
        content = convert_windows_script(content)
        encoding_error = find_script_encoding_error(content)
        if encoding_error:
            raise CommandError(
                f"The setup file {path} cannot run on Linux because {encoding_error}. Save the"
                " file as UTF-8 without a byte-order mark, and with Unix line endings (LF)."
            )
        setup[path.name] = content
    program = next(iter(setup), "")
    if has_script and program and not setup[program].startswith(EXECUTABLE_PREFIXES):
        raise CommandError(
            f"The nodes execute the first setup file, {program}, so it must begin with a line such"
            " as #!/bin/sh."
        )
    return setup


def find_script_encoding_error(content: bytes) -> str | None:
    """Return why a script's encoding or line endings keep it from running on Linux, or None."""
    encoding = detect_encoding(content)
    if encoding in MARKED_WIDE_ENCODINGS or (encoding != "utf-8" and is_script(content)):
        return f"the file {describe_encoding(encoding)}"
    if re.match(rb"#![^\n\r]*\r", content):
        return "the file has Windows line endings"
    return None


def convert_windows_script(content: bytes) -> bytes:
    """Undo what a Windows editor has done to a script, if Linux could not start it otherwise.

    Any other file keeps its bytes, because they determine the version of the service.
    """
    if is_script(content) and find_script_encoding_error(content):
        return convert_windows_text(content)
    return content


def compute_sha256(content: bytes) -> str:
    """Return a file's checksum."""
    return sha256(content).hexdigest()


def format_checksums(setup: SetupFiles) -> str:
    """Format the SHA-256 checksums of the files as `sha256sum` prints them."""
    if isinstance(setup, SpooledFiles):
        return "".join(f"{extent.checksum}  {name}\n" for name, extent in setup.extents.items())
    return "".join(f"{compute_sha256(data)}  {name}\n" for name, data in setup.items())


def build_write_files_entries(setup: SetupFiles) -> list[dict[str, Any]]:
    """Build the entries for cloud-init's `write_files` module that put the setup files on a node.

    See https://cloudinit.readthedocs.io/en/latest/reference/modules.html#write-files.
    """
    return [
        {
            "path": f"{SETUP_DIR}/{name}",
            **encode_file_content(data),
            "permissions": "0755" if data.startswith(EXECUTABLE_PREFIXES) else "0644",
        }
        for name, data in setup.items()
    ]


def encode_file_content(data: bytes) -> dict[str, Any]:
    """Return the content fields of a cloud-init `write_files` entry: UTF-8 text, or else base64."""
    try:
        return {"content": data.decode()}
    except UnicodeDecodeError:
        return {"encoding": "b64", "content": b64encode(data).decode()}
