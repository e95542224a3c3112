"""Create the files of a new cluster: a `cluster.toml` to fill in, or a copy of an example."""

import os
import platform
import posixpath
import re
import secrets
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from deploy import PROJECT_NAME, CommandError
from deploy.cluster.operating_systems import (
    DEBIAN_13,
    UBUNTU_24_04,
    UBUNTU_26_04,
    OperatingSystem,
    find_system_by_codename,
)
from deploy.cluster.settings import read_cluster_toml
from deploy.operations.project.git_files import (
    GITATTRIBUTES_NAME,
    has_foreign_git_files,
    ignore_in_git,
    keep_line_endings,
)
from deploy.util.checkout import CHECKOUT_DIR
from deploy.util.files import create_atomically, read_text_file
from deploy.util.litter import is_litter

EXAMPLES_DIR = CHECKOUT_DIR / "docs/applications"
SECRET_BYTES = 16
SECRET_MODE = 0o600
LINE_ENDINGS_SECTION = "docs/computers.md#line-endings"

MANUAL_LINK_PATTERN = re.compile(r"\[([^][]+)\]\((\.\./[^)]+)\)")
"""Captures the text and the target of a Markdown link that leads out of an example's directory."""
MANUAL_NOTE = (
    f"\nNames such as `docs/disk.md` refer to the manual in the repository of {PROJECT_NAME}.\n"
)

MOVED_PATHS = {UBUNTU_26_04: {"/var/lib/mysql": "/var/lib/mariadb"}}
"""The paths in the examples that a release's packages have moved, and where they are there."""

STARTER_SETTINGS = f"""\
# The cluster's settings. They must stay above [service].
name = "my-service"
image = "{DEBIAN_13.image}"
ports = ["8080"]                # The load balancer forwards these ports to the active node.
http_from = ["192.0.2.0/24"]    # Replace this with your own and your clients' address ranges.
cluster_port = 8001             # The nodes use this port among themselves. It cannot be changed.
disk_gib = 4                    # The size of the shared disk.
patch_window = "Sun 02:00"      # The nodes install updates one at a time from then on (UTC).
#notify = "https://hooks.example.com/cluster"   # This webhook is told about outages.

[service]
# The Debian or Ubuntu packages to install on every node, such as "mariadb-server".
packages = []
# The systemd units that run only on the active node: a package's, or unit files in this directory.
units = []
# With this key, new code restarts the units in place instead of moving the service. The units that
# you list, such as "mariadb", keep running.
#keep_running = []
# The directories whose data must survive a failover, such as "/var/lib/mysql".
directories = []
# Any other directories in which the service keeps files. Their content stays behind in a failover.
local_directories = []
# A command or URL that succeeds while the service works. If it keeps failing, the service moves.
#check = "http://localhost:8080/"
# Paths on the nodes, and the files or directories from here that belong there.
#files = {{ "/etc/my-service.conf" = "my-service.conf" }}
"""


class NewFile(NamedTuple):
    """A file that `init` creates."""

    content: bytes
    is_secret: bool = False


def list_examples() -> list[str]:
    """Return the names of the examples."""
    return sorted(path.parent.name for path in EXAMPLES_DIR.glob("*/cluster.toml"))


def choose_system() -> OperatingSystem:
    """Return the operating system that `init` writes into a new cluster.toml.

    That is Debian 13, except on a computer with Ubuntu. There, `lab up` can build test nodes only
    with the computer's own Ubuntu version, so that one is chosen to match the cluster on Azure. If
    nodes do not support that version, Ubuntu 24.04 is the closest choice.
    """
    host: dict[str, str] = {}
    with suppress(OSError):  # Only Linux has this file.
        host = platform.freedesktop_os_release()
    if host.get("ID") != "ubuntu":
        return DEBIAN_13
    return find_system_by_codename(host.get("VERSION_CODENAME", "")) or UBUNTU_24_04


def adapt_to_system(text: str, system: OperatingSystem) -> str:
    """Return a file that was written for Debian 13, with the image and the paths of `system`."""
    replacements = {DEBIAN_13.image: system.image, **MOVED_PATHS.get(system, {})}
    for old, new in replacements.items():
        text = text.replace(old, new)
    return text


def replace_manual_links(readme: str, example: str) -> str:
    """Replace the links to the manual in the README of the named example with plain text.

    `init` copies the example without the manual, so the links would be dead. For example,
    "[Disks](../../disk.md)" becomes "Disks (`docs/disk.md`)".
    """

    def name_page(link: re.Match[str]) -> str:
        text, relative_path = link.groups()
        page = posixpath.normpath(f"docs/applications/{example}/{relative_path}")
        return f"{text} (`{page}`)"

    text, count = MANUAL_LINK_PATTERN.subn(name_page, readme)
    return text + MANUAL_NOTE if count else text


def is_example_file(path: Path) -> bool:
    """Return whether a path in an example's directory belongs to it. Hidden files do not."""
    return path.is_file() and not path.name.startswith(".") and not is_litter(path)


def build_example_files(example: str | None) -> dict[str, NewFile]:
    """Return an example's files with new secrets, or without an example only a `cluster.toml`."""
    system = choose_system()
    if example is None:
        return {"cluster.toml": NewFile(adapt_to_system(STARTER_SETTINGS, system).encode())}
    if example not in list_examples():
        raise CommandError(
            f"There is no example named {example!r}. Choose one of {', '.join(list_examples())}."
        )
    directory = EXAMPLES_DIR / example
    files = {}
    for path in sorted(filter(is_example_file, directory.iterdir())):
        text = adapt_to_system(read_text_file(path), system)
        if path.suffix == ".md":
            text = replace_manual_links(text, example)
        files[path.name] = NewFile(text.encode())
    for secret in read_cluster_toml(directory / "cluster.toml").get("secrets", ()):
        password = f"{secrets.token_hex(SECRET_BYTES)}\n"
        files[Path(secret).name] = NewFile(password.encode(), is_secret=True)
    return files


def create_new_files(directory: Path, files: Mapping[str, NewFile]) -> str | None:
    """Create all of the files, or none of them if one exists already or cannot be written.

    The secret files are added to the directory's .gitignore, and the others to its .gitattributes.
    Return what the operator has yet to do about line endings, or None.
    """
    existing = [name for name in files if os.path.lexists(directory / name)]
    if existing:
        raise CommandError(
            f"{directory} already contains {', '.join(existing)}, so nothing was written. Run"
            " `init` in an empty directory."
        )
    covers_directory = not has_foreign_git_files(directory)
    patterns = [f"/{name}" for name, file in files.items() if not file.is_secret]
    created = []
    try:
        for name, file in files.items():
            path = directory / name
            mode = SECRET_MODE if file.is_secret else 0o644
            if not create_atomically(path, file.content, mode=mode):
                raise FileExistsError(f"Another program has just created {path}. Try again.")
            created.append(path)
        ignore_in_git(directory, [name for name, file in files.items() if file.is_secret])
    except OSError:
        for path in created:
            path.unlink()
        raise
    try:
        keep_line_endings(directory, ["*"] if covers_directory else patterns)
    except OSError as error:
        return (
            f"warning: {GITATTRIBUTES_NAME} could not be written ({error.strerror}). If anybody"
            f" clones this project on Windows, see {LINE_ENDINGS_SECTION}."
        )
    if covers_directory:
        return None
    return (
        f"{GITATTRIBUTES_NAME} keeps Git for Windows from changing the new files. Add your"
        f" service's other files there: see {LINE_ENDINGS_SECTION}."
    )
