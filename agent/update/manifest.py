"""Tracks the files that the cluster has created on a node, so that it touches no others.

A path enters the manifest before the file is written, which covers interrupted installations. The
manifest has the format of `sha256sum`. A recently replaced file has two lines, old and new.
"""

import hashlib
import os
from collections.abc import Mapping
from pathlib import Path

from agent.util.files import hash_file, read_optional_text, write_atomic
from agent.util.paths import Paths

INSTALLER_FILES = (
    "/etc/bootstrap/download.py",
    "/etc/bootstrap/install.sh",
    "/etc/systemd/system/install.service",
)
"""cloud-init or join.sh writes these files to start the installation."""

UNITS_UNTIL_0_5_0 = """
    active-disk.service active.target bootup.service fence-clock.service fence-clock.timer
    fence.service fence@.service handover.service health.path health.service health.timer
    install.service loader.service loader.timer patch.service rollback.service rollback.timer
    setup.service start-active.service stop-active.service undo.service undo.timer
    apt-daily-upgrade.service.d/bootstrap.conf chrony.service.d/bootstrap.conf
    handover.service.d/period.conf loader.service.d/period.conf loader.timer.d/period.conf
    rollback.timer.d/period.conf undo.timer.d/period.conf
"""
FILES_UNTIL_0_5_0 = """
    /etc/bootstrap/disk.py /etc/bootstrap/health.sh /etc/bootstrap/install.sh
    /etc/bootstrap/patch.sh /etc/bootstrap/setup.sh /etc/bootstrap/stop.sh /etc/bootstrap/undo.sh
    /etc/logrotate.d/bootstrap /etc/needrestart/conf.d/bootstrap.conf
    /etc/systemd/system-generators/bootstrap
"""
SHARED_APACHE_FILES_UNTIL_0_5_0 = """
    /etc/apache2/conf-available/bootstrap.conf
    /etc/systemd/system/apache2.service.d/bootstrap.conf
"""
DEDICATED_APACHE_FILES_UNTIL_0_5_0 = """
    /etc/apache2-bootstrap/apache2.conf /etc/apache2-bootstrap/bootstrap.conf
    /etc/apache2-bootstrap/envvars /etc/bootstrap/guard.sh /etc/bootstrap/port.sh
    /etc/systemd/system/apache2@bootstrap.service.d/bootstrap.conf
    /etc/systemd/system/guard.service /etc/systemd/system/guard.timer
    /etc/systemd/system/port.service
"""
"""Releases up to 0.5.0 installed the files above without a manifest. The lists must not change."""

TRIAL_FILES_UNTIL_0_5_0 = "loader.trial loader.previous.py loader.refused loader.unheard"
"""Only agents up to 0.5.0 wrote these files to /etc/bootstrap, to track the trial of an update."""

SCRIPT_STATE_FILES = """
    before first-boot has_patch_window join.log joined kept_back patched patched.tmp __pycache__
    setup setup.before setup.done setup.failed setup.run setup.said setup.secret setup.tries
    setup.apt setup.enabled setup.hidden setup.lines setup.others setup.scans setup.version
    secrets.names secrets.version
"""
"""The scripts and setup.py keep these files in /etc/bootstrap, next to the agent's own."""

FileDigests = dict[Path, set[str]]
"""The SHA-256 digests that the cluster wrote to each path. An empty set matches any content."""


def read_owned_files(paths: Paths) -> FileDigests:
    """Return the files that the cluster has created on this node, with their known digests.

    They are listed in the manifest, a file in the format of `sha256sum`. Files that were installed
    without a manifest entry get an empty set of digests, which matches any content.
    """
    manifest = read_optional_text(paths.manifest)
    owned: FileDigests = {}
    for line in (manifest or "").splitlines():
        digest, _, name = line.partition("  ")
        owned.setdefault(Path(paths.root, name[1:]), set()).add(digest)
    # During the first installation, the installer's own files are not in the manifest yet.
    names = [] if paths.installed_flag.exists() else [*INSTALLER_FILES]
    # Any of these files shows that some version of the agent has been installed on this machine.
    was_node = any((paths.config_dir / name).exists() for name in ("installed", "joined", "before"))
    # Agents up to 0.5.0 keep no manifest, so their files are added from fixed lists. Only those
    # agents write `legacy_trial`, so that file shows that one has run even if a manifest exists.
    if was_node and (manifest is None or paths.legacy_trial.exists()):
        names += [f"/etc/systemd/system/{name}" for name in UNITS_UNTIL_0_5_0.split()]
        apache_files = (
            DEDICATED_APACHE_FILES_UNTIL_0_5_0
            if paths.has_dedicated_apache
            else SHARED_APACHE_FILES_UNTIL_0_5_0
        )
        names += (FILES_UNTIL_0_5_0 + apache_files).split()
    return owned | {Path(paths.root, name[1:]): set() for name in names}


def find_file_conflict(paths: Paths, files: Mapping[Path, str]) -> str | None:
    """Return an error if writing would overwrite a file that the cluster didn't create, or None."""
    # loader.conf belongs to the operator, but a release may change single settings in it.
    writable = {*read_owned_files(paths), paths.loader_conf}
    for path, text in files.items():
        if path in writable or not os.path.lexists(path):
            continue
        # A file with the right text is the cluster's: the manifest may be from an old backup.
        if read_optional_text(path) != text:
            # `find_build_rejection` reads the path back from the start of this message.
            return f"{path} already exists and was not created by the cluster; rename the file"
    return None


def is_file_unmodified(path: Path, digests: set[str]) -> bool:
    """Return whether a file matches one of the digests, or True if no digest is known."""
    return not digests or hash_file(path) in digests


def update_manifest(paths: Paths, files: Mapping[Path, str]) -> None:
    """Add the checksums of files about to be written to the list of installed files (manifest).

    A file that is about to change gets both its old and its new SHA-256, so it is recognized even
    if the installation is interrupted. Raises `OSError`.

    A file with empty text is about to be deleted, and leaves the manifest. A file that the
    operator has edited is backed up first.
    """
    owned = read_owned_files(paths)
    lines = set()
    for path in {*owned, *files} - {paths.loader_conf}:
        recorded_digests = owned.get(path, set())
        current_digest = hash_file(path)
        digests = {current_digest} if current_digest else set()
        if current_digest and not is_file_unmodified(path, recorded_digests):
            # The operator edited this file. Its content must not be recorded as the cluster's.
            digests = recorded_digests
            if path in files:
                write_atomic(get_backup_path(path), path.read_bytes())
        if files.get(path):
            digests = digests | {hashlib.sha256(files[path].encode()).hexdigest()}
        elif path in files:
            continue
        for digest in digests:
            lines.add(f"{digest}  /{path.relative_to(paths.root)}\n")
    sorted_by_path = sorted(lines, key=lambda line: line.partition("  ")[2])
    write_atomic(paths.manifest, "".join(sorted_by_path), sync=True)


def get_backup_path(path: Path) -> Path:
    """Return the backup path for an edited file. Programs ignore names that end in a tilde."""
    return path.with_name(f"{path.name}~")


def find_edited_file_warning(paths: Paths) -> str | None:
    """Return a warning if an update has replaced a file that the operator edited, or None.

    An update saves a backup only of a file that was edited, so any backup causes the warning.
    """
    for path in read_owned_files(paths):
        backup_path = get_backup_path(path)
        if backup_path.exists():
            return (
                f"an update overwrote local edits, which are saved in {backup_path}: move the"
                " edits to a drop-in or a file of your own, then delete the saved copy"
            )
    return None


def list_state_files(paths: Paths) -> list[Path]:
    """Return the state files of the agent and its scripts, except the heartbeat pages."""
    directories = (paths.config_dir, paths.document_root, paths.logfile.parent)
    known_paths = [value for value in vars(paths).values() if isinstance(value, Path)]
    agent_files = [path for path in known_paths if path.parent in directories]
    other_names = SCRIPT_STATE_FILES.split() + TRIAL_FILES_UNTIL_0_5_0.split()
    return agent_files + [paths.config_dir / name for name in other_names]
