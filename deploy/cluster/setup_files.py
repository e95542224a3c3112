"""The application's files (`setup`): each node gets them, and runs the first one once.

They are in the first-boot document. If they are too large for it, a node downloads them from the
web site and checks their SHA-256.
"""

import codecs
import re
from base64 import b64encode
from collections.abc import Iterable, Mapping
from hashlib import sha256
from typing import Any

from deploy import CommandError
from deploy.util.files import UTF16_BOMS, expand_user_path

SetupFiles = Mapping[str, bytes]
"""File name -> content."""

SETUP_DIR = "/etc/bootstrap/setup"
CHECKSUM_FILE_NAME = "setup.sha256"
"""The file with their SHA-256, in the form of `sha256sum`."""

FILE_NAME_PATTERN = re.compile(r"(?!.{101})\.?[A-Za-z0-9_][A-Za-z0-9._@+~-]*")
MAX_SETUP_FILE_BYTES = 16 << 20  # agent/scripts/setup.sh reads no more of a file
EXECUTABLE_PREFIXES = (b"#!", b"\x7fELF")


def read_setup_files(paths: Iterable[str]) -> dict[str, bytes]:
    """The files at these paths. Raises `Refusal` if a node could not have or run one."""
    setup: dict[str, bytes] = {}
    for text in paths:
        path = expand_user_path(text)
        try:
            with path.open("rb") as file:
                content = file.read(MAX_SETUP_FILE_BYTES + 1)
        except OSError as error:
            raise CommandError(
                f"setup: {path}: {error.strerror}: name a file that is there."
            ) from error
        if not FILE_NAME_PATTERN.fullmatch(path.name) or path.name in setup:
            raise CommandError(
                f"setup: {path}: use a name of letters, digits and the signs . _ - @ + ~, at most"
                " 100, that begins with none of the last four, and each name once, whatever folder"
                " it is in."
            )
        if len(content) > MAX_SETUP_FILE_BYTES:
            raise CommandError(
                f"setup: {path}: more than {MAX_SETUP_FILE_BYTES >> 20} MB: let the first file fetch it."
            )
        if fault := find_script_encoding_error(content):
            raise CommandError(
                f"setup: {path}: {fault}, and no node could run it: save it as UTF-8"
                " without a byte-order mark, with Unix line ends (LF)."
            )
        setup[path.name] = content
    program = next(iter(setup), "")
    if program and not setup[program].startswith(EXECUTABLE_PREFIXES):
        raise CommandError(f"setup: {program}: it is run, so begin it with #!, as in #!/bin/sh.")
    return setup


def find_script_encoding_error(content: bytes) -> str:
    """Why no shell can run this script, or "" if there is no such fault."""
    if content.startswith(UTF16_BOMS):
        return "it is UTF-16"
    if content.startswith(codecs.BOM_UTF8 + b"#!"):
        return "it begins with a byte-order mark"
    first = content.partition(b"\n")[0]
    return "it has Windows line ends" if first.startswith(b"#!") and b"\r" in first else ""


def format_checksums(setup: SetupFiles) -> str:
    """The text of `setup.sha256`."""
    return "".join(f"{sha256(data).hexdigest()}  {name}\n" for name, data in setup.items())


def map_setup_files_to_site_paths(setup: SetupFiles) -> dict[str, bytes]:
    """The files by their names on the web site. These contain the SHA-256, so they never change."""
    return {
        f"bootstrap/setup/{sha256(data).hexdigest()}/{name}": data for name, data in setup.items()
    }


def build_write_files_entries(setup: SetupFiles) -> list[dict[str, Any]]:
    """The files as cloud-init writes them, https://cloudinit.readthedocs.io/en/latest/reference/modules.html#write-files."""
    return [
        {
            "path": f"{SETUP_DIR}/{name}",
            **encode_file_content(data),
            "permissions": "0755" if data.startswith(EXECUTABLE_PREFIXES) else "0644",
        }
        for name, data in setup.items()
    ]


def encode_file_content(data: bytes) -> dict[str, Any]:
    """The content as text if it is that: YAML has no other bytes."""
    try:
        return {"content": data.decode()}
    except UnicodeDecodeError:
        return {"encoding": "b64", "content": b64encode(data).decode()}
