"""Warns if somebody has undone a part of what `[service]` installed on this node.

The node then differs from its peers, which only a failover would show.
"""

import contextlib
import shlex
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Annotated, Any, NamedTuple

from agent.features.periodic_check import PeriodicCheck
from agent.packages.inventory import read_listed_packages, read_service_packages
from agent.rules.effects import CycleResult
from agent.util.files import hash_file
from agent.util.json_codec import read_json
from agent.util.node_warning import NodeWarning
from agent.util.paths import Paths
from agent.util.state_file import StateFile

MAX_EDITED_FILES = 3
REPEAT_INSTALLATION = (
    "which makes an active node hand over, run"
    " `rm /etc/bootstrap/setup.done; systemctl start setup`"
)


class SeenPackages(NamedTuple):
    """What has become of the service's `packages` since the installation that ended at a time."""

    installed_at: Annotated[float, "installed_at"] = 0.0
    present: Annotated[tuple[str, ...], "present"] = ()
    # A package stays here even if it is installed again, because a purge deletes its settings.
    removed: Annotated[tuple[str, ...], "removed"] = ()


def read_installation_time(paths: Paths) -> float | None:
    """Return when `[service]` was installed, or None if it is being installed or is not used."""
    with contextlib.suppress(FileNotFoundError):
        if (paths.config_dir / "setup/service.json").exists():
            return (paths.config_dir / "setup.done").stat().st_mtime
    return None


def list_edited_files(paths: Paths, installed_at: float) -> list[str]:
    """Return the installed files that have been deleted, or have got another content since."""
    record = paths.config_dir / "installer/files.json"  # See agent/installer/files.py.
    edited = []
    for target, digests in (read_json(record, Mapping[str, tuple[str, ...]]) or {}).items():
        if target.startswith("/var/tmp/"):  # noqa: S108 - The agent's sandbox hides this directory.
            continue
        path = Path(paths.root, target[1:])
        # The setup script runs after the files are installed, and may change them on purpose.
        is_untouched = path.exists() and path.lstat().st_ctime <= installed_at
        if not is_untouched and hash_file(path) not in digests:
            edited.append(target)
    return sorted(edited)


def describe_undo(paths: Paths, edited_file: str) -> str:
    """Return how to restore an edited file, if possible without moving the service."""
    service = read_json(paths.config_dir / "setup/service.json", Mapping[str, Any]) or {}
    source = service.get("files", {}).get(edited_file)
    # A copy keeps the mode only of an existing file, and lacks any change by the setup script.
    if not source or service.get("script") or not Path(paths.root, edited_file[1:]).exists():
        return f"To undo it, {REPEAT_INSTALLATION}"
    command = shlex.join(["cp", f"/etc/bootstrap/setup/{source}", edited_file])
    return f"To undo it, run `{command}`, and reload the program that reads the file"


class ChangedInstallationFeature(PeriodicCheck):
    """Looks for edited `files` and for removed `packages`."""

    def start_run(self) -> None:
        """Load the record of the packages."""
        super().start_run()
        self.seen = StateFile(self.paths.config_dir / "installer/packages.json", SeenPackages())

    def get_seen_packages(self, installed_at: float) -> SeenPackages:
        """Return the record of the packages, or an empty one if it is of an older installation."""
        return self.seen.value if self.seen.value.installed_at == installed_at else SeenPackages()

    def after_cycle(self, result: CycleResult) -> Mapping[str, Any]:
        """Record which packages are gone. They may be back by the time of the next check."""
        if installed_at := read_installation_time(self.paths):
            last = self.get_seen_packages(installed_at)
            present = read_service_packages(self.paths).keys() & read_listed_packages(self.paths)
            removed = {*last.removed, *(set(last.present) - present)}
            self.seen.save(SeenPackages(installed_at, (*sorted(present),), (*sorted(removed),)))
        return super().after_cycle(result)

    def find_warnings(self) -> Iterator[NodeWarning]:
        """Yield a warning for the removed packages, and one for the edited files."""
        installed_at = read_installation_time(self.paths)
        if not installed_at:
            return
        if removed := self.get_seen_packages(installed_at).removed:
            yield NodeWarning(
                "package_removed",
                f"{', '.join(removed)} was removed after the service had been installed, so"
                " its settings may be gone",
                f"to install the service again, {REPEAT_INSTALLATION}",
                blocks_takeover=True,
            )
        if edited := list_edited_files(self.paths, installed_at):
            names = ", ".join(edited[:MAX_EDITED_FILES])
            if len(edited) > MAX_EDITED_FILES:
                names += " and more"
            yield NodeWarning(
                "file_edited",
                f"{names} was edited or deleted on the node, which now differs from its peers",
                "to keep the edit, make it in your own copy and publish that."
                f" {describe_undo(self.paths, edited[0])}",
            )
