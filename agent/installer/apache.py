"""Makes the node's Apache serve the service's pages, or make way for another web server."""

import contextlib
from collections.abc import Iterable, Iterator
from pathlib import Path

from agent.installer.description import InstallError, NodeService
from agent.installer.files import FILES_RECORD, install_files
from agent.installer.tools import call_tool, load_record

APACHE_UNIT = "apache2.service"
APACHE_CONFIG_DIR = "/etc/apache2/"


def read_apache_files(root: Path, targets: Iterable[str]) -> dict[str, bytes]:
    """Return the content of those targets that configure Apache. A missing file counts as empty."""
    contents = {}
    for target in targets:
        path = root / target.lstrip("/")
        if target.startswith(APACHE_CONFIG_DIR) and not path.is_dir():
            contents[target] = path.read_bytes() if path.is_file() else b""
    return contents


@contextlib.contextmanager
def restore_apache_on_failure(root: Path, targets: Iterable[str]) -> Iterator[None]:
    """Undo a failed block's changes to Apache's files, because the heartbeats may depend on Apache.

    A new file is emptied and not deleted, because a link from `a2ensite` may point to it.
    """
    contents = read_apache_files(root, {*targets, *load_record(root, FILES_RECORD)})
    try:
        yield
    except BaseException:
        if read_apache_files(root, contents) != contents:
            print(f"Restoring the previous content of the files in {APACHE_CONFIG_DIR}.")
            with contextlib.suppress(InstallError, OSError):  # The first error explains more.
                install_files(root, contents)
                call_tool("systemctl", "--quiet", "is-enabled", APACHE_UNIT)
                call_tool("systemctl", "start", APACHE_UNIT)
        raise


def restart_apache(service: NodeService) -> None:
    """Make the Apache that runs on every node load the service's modules and settings."""
    if not service.uses_apache or APACHE_UNIT in service.units:
        return
    print(
        "Apache serves the service's pages on every node, and keeps its port, because `packages`"
        " names Apache or `files` has a path in /etc/apache2 or /var/www/html."
    )
    call_tool("apache2ctl", "configtest")
    call_tool("systemctl", "enable", APACHE_UNIT)
    call_tool("systemctl", "restart", APACHE_UNIT)


def free_port_80() -> None:
    """Disable the node's Apache. The cluster must have an Apache of its own."""
    print(f"Disabling {APACHE_UNIT}, because the service needs port 80.")
    call_tool("systemctl", "disable", "--now", APACHE_UNIT)
