"""What the cluster has made on a node: it changes and deletes no other file.

Each path is written down before the file is made, so what an interrupted run has left is known. The
manifest looks like the output of `sha256sum`; a file that was replaced lately has two lines.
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
"""They begin an installation: cloud-init or join.sh has written them."""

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
"""What releases up to 0.5.0 brought, which had no manifest. The list never changes."""

TRIAL_FILES_UNTIL_0_5_0 = "loader.trial loader.previous.py loader.refused loader.unheard"
"""What agents up to 0.5.0 wrote into /etc/bootstrap about their trials, and no other agent does."""

EDITED_FILE_HINT = (
    "it has no effect. Use a drop-in or a file of your own instead, and delete this one"
)

SCRIPT_STATE_FILES = """
    before first-boot has_patch_window join.log joined kept_back patched patched.tmp __pycache__
    setup setup.before setup.done setup.failed setup.run setup.said setup.secret setup.tries
    setup.version
"""
"""In /etc/bootstrap, besides what the agent writes."""

FileDigests = dict[Path, set[str]]
"""Files of the cluster, with the SHA-256 of each text that it wrote; without any, each is its."""


def read_owned_files(paths: Paths) -> FileDigests:
    """The files that the cluster has made on this node."""
    manifest, made = read_optional_text(paths.manifest), dict[Path, set[str]]()
    for line in (manifest or "").splitlines():
        digest, _, name = line.partition("  ")
        made.setdefault(Path(paths.root, name[1:]), set()).add(digest)
    names = [] if paths.installed_flag.exists() else [*INSTALLER_FILES]
    was_node = any((paths.config_dir / name).exists() for name in ("installed", "joined", "before"))
    # An older agent may have been here again since: it has put this one in place then.
    if was_node and (manifest is None or paths.legacy_trial.exists()):
        names += [f"/etc/systemd/system/{name}" for name in UNITS_UNTIL_0_5_0.split()]
        web_server = (
            DEDICATED_APACHE_FILES_UNTIL_0_5_0
            if paths.has_dedicated_apache
            else SHARED_APACHE_FILES_UNTIL_0_5_0
        )
        names += (FILES_UNTIL_0_5_0 + web_server).split()
    return made | {Path(paths.root, name[1:]): set() for name in names}


def find_file_conflict(paths: Paths, files: Mapping[Path, str]) -> str | None:
    """Which of these files somebody else has made, or None; they come with their texts."""
    made = {
        *read_owned_files(paths),
        paths.loader_conf,
    }  # the operator's: a release changes single settings
    others = [path for path in files if path not in made and os.path.lexists(path)]
    # With the right text it is ours, and an older manifest came back from a backup.
    others = [path for path in others if read_optional_text(path) != files[path]]
    return f"{others[0]} is there and is not the cluster's: rename it" if others else None


def is_file_unmodified(path: Path, digests: set[str]) -> bool:
    """Whether a file has a text that the cluster wrote."""
    return not digests or hash_file(path) in digests


def update_manifest(paths: Paths, files: Mapping[Path, str]) -> None:
    """Add these files to the manifest before they are written. Raises `OSError`.

    A file without a text is about to be deleted, and leaves the manifest. What somebody has written
    into one of them is kept beside it.
    """
    made, lines = read_owned_files(paths), set[str]()
    for path in {*made, *files} - {paths.loader_conf}:
        known, digests = made.get(path, set()), {hash_file(path)} - {""}
        if digests and not is_file_unmodified(path, known):
            digests = known
            if path in files:
                write_atomic(get_backup_path(path), path.read_bytes())
        if path in files:
            new = hashlib.sha256(files[path].encode()).hexdigest()
            digests = digests | {new} if files[path] else set()
        lines |= {f"{digest}  /{path.relative_to(paths.root)}\n" for digest in digests}
    write_atomic(paths.manifest, "".join(sorted(lines, key=lambda line: line[64:])), sync=True)


def get_backup_path(path: Path) -> Path:
    """Where a file is kept that somebody has changed. No program reads a name like that."""
    return path.with_name(f"{path.name}~")


def find_edited_file_warning(paths: Paths) -> str | None:
    """Which file of the cluster somebody has changed in vain, or None."""
    kept = [path for path in map(get_backup_path, read_owned_files(paths)) if path.exists()]
    return f"{kept[0]} has what somebody wrote into that file: {EDITED_FILE_HINT}" if kept else None


def list_state_files(paths: Paths) -> list[Path]:
    """What agent and scripts write for themselves, besides pages for the other nodes."""
    folders = paths.config_dir, paths.document_root, paths.logfile.parent
    named = (path for path in vars(paths).values() if isinstance(path, Path))
    return [
        *(path for path in named if path.parent in folders),
        *(
            paths.config_dir / name
            for name in (SCRIPT_STATE_FILES + TRIAL_FILES_UNTIL_0_5_0).split()
        ),
    ]
