"""Makes the node's Apache serve the service's pages, or make way for another web server."""

import contextlib
from collections.abc import Iterable, Iterator
from pathlib import Path

from agent.util.programs import run_program
from agent.util.refusal import RefusalError
from agent.version.install.description import NodeService
from agent.version.install.own_files import FILES_STATE_FILE, install_files
from agent.version.install.state_files import (
    load_state_file,
)

APACHE_UNIT = "apache2.service"
APACHE_CONFIG_DIR = "/etc/apache2/"


def read_apache_files(root: Path, paths: Iterable[str]) -> dict[str, bytes]:
    """Return the content of those paths that are in /etc/apache2. A missing file is empty."""
    contents = {}
    for name in paths:
        path = root / name.lstrip("/")
        if name.startswith(APACHE_CONFIG_DIR) and not path.is_dir():
            contents[name] = path.read_bytes() if path.is_file() else b""
    return contents


def restore_apache_files(root: Path, previous_contents: dict[str, bytes]) -> None:
    """Write back Apache's configuration files if they have changed, and start Apache if enabled.

    A file that did not exist before is emptied and not deleted, because a symlink from `a2ensite`
    may point to it.
    """
    if read_apache_files(root, previous_contents.keys()) == previous_contents:
        return
    print(f"Restoring the previous content of the files in {APACHE_CONFIG_DIR}.")
    # An error here must not replace the one that has made the installation fail.
    with contextlib.suppress(RefusalError, OSError):
        install_files(root, previous_contents)
        run_program("systemctl", "--quiet", "is-enabled", APACHE_UNIT)  # This raises if it is not.
        run_program("systemctl", "start", APACHE_UNIT)


@contextlib.contextmanager
def restore_apache_on_failure(root: Path, new_paths: Iterable[str]) -> Iterator[None]:
    """Restore Apache's configuration files if the block raises an exception.

    The nodes may exchange their heartbeats through Apache, so a broken configuration must not stay.
    This covers the files that the block will install, and those that were installed earlier.
    """
    previous_contents = read_apache_files(
        root, {*new_paths, *load_state_file(root, FILES_STATE_FILE)}
    )
    with contextlib.ExitStack() as rollback:
        rollback.callback(restore_apache_files, root, previous_contents)
        yield
        rollback.pop_all()  # The block has succeeded, so this cancels the callback.


def restart_apache(service: NodeService) -> None:
    """Restart the node's Apache if it serves the service's pages, so that it loads their settings.

    If Apache is one of the service's own units, it runs only on the active node, and must not be
    started here.
    """
    if not service.uses_apache or APACHE_UNIT in service.units:
        return
    print(
        "Apache serves the service's pages on every node, and keeps its port, because `packages`"
        " names Apache or `files` has a path in /etc/apache2 or /var/www/html."
    )
    run_program("apache2ctl", "configtest")
    run_program("systemctl", "enable", APACHE_UNIT)
    run_program("systemctl", "restart", APACHE_UNIT)


def free_port_80() -> None:
    """Disable the node's Apache. The cluster must have an Apache of its own."""
    print(f"Disabling {APACHE_UNIT}, because the service needs port 80.")
    run_program("systemctl", "disable", "--now", APACHE_UNIT)
