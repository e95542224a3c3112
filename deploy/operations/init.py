"""Create the files of a new cluster: a `cluster.toml` to fill in, or a copy of an example."""

import os
import secrets
from collections.abc import Mapping
from pathlib import Path
from typing import NamedTuple

from deploy import CommandError
from deploy.cluster.settings import read_cluster_toml
from deploy.util.checkout import CHECKOUT_DIR
from deploy.util.files import create_atomically

EXAMPLES_DIR = CHECKOUT_DIR / "docs/applications"
SECRET_BYTES = 16
SECRET_MODE = 0o600

STARTER_SETTINGS = """\
# The cluster's settings. They must stay above [service].
name = "my-service"
ports = ["8080"]      # The load balancer forwards these ports to the active node.
disk_gib = 4          # The size of the shared disk.

[service]
# The Debian or Ubuntu packages to install on every node, such as "mariadb-server".
packages = []
# The systemd units that run only on the active node: a package's, or unit files in this directory.
units = []
# The directories whose data must survive a failover, such as "/var/lib/mysql".
directories = []
# A command or URL that succeeds while the service works. Three failures in a row cause a failover.
#check = "http://localhost:8080/"
# Paths on the nodes, and the files or directories from here that belong there.
#files = { "/etc/my-service.conf" = "my-service.conf" }
"""


class NewFile(NamedTuple):
    """A file that `init` creates."""

    content: bytes
    is_secret: bool = False


def list_examples() -> list[str]:
    """Return the names of the examples."""
    return sorted(path.parent.name for path in EXAMPLES_DIR.glob("*/cluster.toml"))


def build_example_files(example: str | None) -> dict[str, NewFile]:
    """Return an example's files with new secrets, or without an example only a `cluster.toml`."""
    if example is None:
        return {"cluster.toml": NewFile(STARTER_SETTINGS.encode())}
    if example not in list_examples():
        raise CommandError(
            f"There is no example named {example!r}. Choose one of {', '.join(list_examples())}."
        )
    directory = EXAMPLES_DIR / example
    paths = sorted(path for path in directory.iterdir() if path.is_file())
    files = {path.name: NewFile(path.read_bytes()) for path in paths}
    for secret in read_cluster_toml(directory / "cluster.toml").get("secrets", ()):
        password = f"{secrets.token_hex(SECRET_BYTES)}\n"
        files[Path(secret).name] = NewFile(password.encode(), is_secret=True)
    return files


def create_new_files(directory: Path, files: Mapping[str, NewFile]) -> None:
    """Create all of the files, or none of them if one exists already or cannot be written."""
    existing = [name for name in files if os.path.lexists(directory / name)]
    if existing:
        raise CommandError(
            f"{directory} already contains {', '.join(existing)}, so nothing was written. Run"
            " `init` in an empty directory."
        )
    created = []
    try:
        for name, file in files.items():
            path = directory / name
            mode = SECRET_MODE if file.is_secret else 0o644
            if not create_atomically(path, file.content, mode=mode):
                raise FileExistsError(f"Another program has just created {path}. Try again.")
            created.append(path)
    except OSError:
        for path in created:
            path.unlink()
        raise
