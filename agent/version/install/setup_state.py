"""The files in /etc/bootstrap that record the progress of an installation.

After a rollback, an older version of this program continues from these files. So their names, their
formats and the order in which they are written must not change.
"""

import contextlib
import json
import time
from collections.abc import Iterable
from pathlib import Path
from typing import Any

from agent.util.files import write_atomic
from agent.util.paths import Paths

VERSION_HASH_CHARS = 8  # The name of a version ends with its hash, as in "1.2 38a37baa".
AGENT_ANSWER_SECONDS = 60


class SetupError(Exception):
    """An attempt has failed. The message is published, so it never quotes a program or a secret.

    All versions of the agent parse the form "[fetching ]NAME failed (exit code N)".
    """


class SetupPaths(Paths):
    """The paths of the agent, and those that the installation of the service uses."""

    def __init__(self, root: str = "/") -> None:
        super().__init__(root)
        # The agent writes the version, if it comes from a release. Its files are then encrypted.
        self.version = self.config_dir / "setup.version"
        # It also lists the files of earlier versions, back to the last one that succeeded.
        self.earlier_checksums = self.config_dir / "setup.before"

        self.files_dir = self.config_dir / "setup"
        self.download = self.config_dir / "setup.secret"
        # The setup script runs in this copy of the downloaded files.
        self.work_dir = self.config_dir / "setup.run"

        # While this flag exists, the agent does not switch to another version.
        self.attempt_running_flag = self.config_dir / "setup.tries"
        self.done_flag = self.config_dir / "setup.done"
        # The agent publishes why the last attempt failed.
        self.failure = self.config_dir / "setup.failed"
        # Only root can read the last line of output, because it might contain a password.
        self.last_output = self.config_dir / "setup.said"

        # This file lists the symlinks that setup scripts have created with `systemctl enable`.
        self.symlinks_of_scripts = self.config_dir / "setup.enabled"
        # This file exists during an attempt, and lists all symlinks from before the script ran.
        self.symlinks_before_script = self.config_dir / "setup.others"
        self.unit_dir = self.agent_unit.parent
        # A package enables its units only when it is first installed. Debian records the symlinks.
        self.package_symlinks_dir = Path(root, "var/lib/systemd/deb-systemd-helper-enabled")

        # The state of the shared directories before the script ran, and apt's hooks that renew it.
        self.snapshots = self.config_dir / "setup.scans"
        self.apt_hooks = self.config_dir / "setup.apt"

        # The changes of cron files while the script runs. dpkg_hook.sh tests for this file.
        self.cron_watch = self.config_dir / "setup.cron-watch"
        # Copies of the cron files whose new jobs were disabled, and the version that they are from.
        self.disabled_cron_dir = self.config_dir / "setup.cron-disabled"
        self.cron_watch_version = self.config_dir / "setup.cron-version"

        # systemd's `LoadCredential=` looks for secrets in this directory.
        self.credential_dir = Path(root, "etc/credstore")
        # These name the secrets that belong to the cluster, and their version once all are stored.
        self.secret_names = self.config_dir / "secrets.names"
        self.secrets_version = self.config_dir / "secrets.version"


def read_lines(path: Path) -> list[str]:
    """Return the non-empty lines of a file, or an empty list if it does not exist."""
    try:
        text = path.read_text(encoding="utf-8", errors="surrogateescape")
    except FileNotFoundError:
        return []
    return [line for line in text.splitlines() if line]


def write_lines(path: Path, lines: Iterable[str]) -> None:
    """Replace a file with the distinct lines in sorted order. It survives a power failure."""
    text = "".join(f"{line}\n" for line in sorted(set(lines)))
    write_atomic(path, text.encode(errors="surrogateescape"), sync=True)


def read_checksums(path: Path) -> dict[str, str]:
    """Return the SHA-256 of each file name in a list that has the format of `sha256sum`."""
    entries = (line.partition("  ") for line in read_lines(path))
    return {name: digest for digest, _, name in entries}


def read_version(paths: SetupPaths) -> str:
    """Return the hash of the version to install, or "" if the files came in the custom data."""
    return "".join(read_lines(paths.version))


def is_version_proven(paths: Paths) -> bool:
    """Return whether the files that are being installed have passed a trial in this cluster.

    A new VM installs while its agent is still asking the peers, so this may wait a minute there.
    Call it only before a refusal.
    """
    is_first_boot = not (paths.config_dir / "setup.version").exists()
    if is_first_boot and paths.installed_flag.exists():
        deadline = time.monotonic() + AGENT_ANSWER_SECONDS
        while not paths.proven_checksums.exists() and time.monotonic() < deadline:
            time.sleep(1)
    proven = read_lines(paths.proven_checksums)
    return bool(proven) and proven == read_lines(paths.setup_checksums)


def read_version_entries(paths: SetupPaths) -> list[dict[str, Any]]:
    """Return the "application" entry of each downloaded release.json, newest first.

    An entry has the "version" of the operator's service and its encrypted "secrets".
    """
    releases = []
    for path in paths.releases_dir.glob("*/release.json"):
        with contextlib.suppress(FileNotFoundError, ValueError):  # The agent deletes old releases.
            releases.append(json.loads(path.read_bytes()))
    releases.sort(key=lambda release: release["generation"], reverse=True)
    return [release["application"] for release in releases if release.get("application")]
