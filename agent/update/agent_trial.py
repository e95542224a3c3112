"""Manages the trial of a new agent or new files, which must complete two good runs in a row.

If they don't, undo.timer starts undo.sh, which restores the files in the rollback list. If the runs
crash, rollback.service does so at once.
"""

import contextlib
import json
import logging
import os
import shutil
import time
from collections.abc import Iterable, Mapping
from pathlib import Path

from agent.config.release import Release
from agent.update.created_files import FileConflict, find_file_conflict
from agent.util.containment import TASK_ERRORS, TaskErrors, read_task_errors
from agent.util.files import hash_file, read_optional_text, write_atomic
from agent.util.json_codec import read_json, to_json
from agent.util.paths import Paths
from agent.util.systemctl import run_systemd_command, try_systemctl

MAX_TRIAL_ATTEMPTS = 3  # A node tries the same agent build this many times.
PEER_CONTACT_TIMEOUT_SECONDS = 600  # A trial waits this long for contact with a peer.
RELEASE_CHECK_TASK = "release_check"
UPDATE_TASK = "update"


def find_build_rejection(paths: Paths, build: str) -> str | None:
    """Return why this node won't retry an agent build that was rolled back, or None if it will.

    Each rollback adds a line with the build's ID to a file, followed by the path of any foreign
    file that was in the way. Such a build is retried once that file is gone. The other rollbacks
    count towards `MAX_TRIAL_ATTEMPTS`.
    """
    failure_count = 0
    for line in (read_optional_text(paths.rolled_back_builds) or "").splitlines():
        rolled_back_build, *details = line.split(" ")
        if rolled_back_build != build:
            continue
        if not details:
            failure_count += 1
        elif os.path.lexists(details[0]):
            return str(FileConflict(Path(details[0])))
    if failure_count >= MAX_TRIAL_ATTEMPTS:
        return "the new agent failed repeatedly and was rolled back; publish a different version"
    return None


def fail_trial_on_file_conflict(paths: Paths, files: Mapping[Path, str]) -> None:
    """Raise `OSError` if installing the files would overwrite one that is not the cluster's.

    A new agent is on trial until it has worked, and three such failures roll it back. The reason is
    saved with the agent's build ID, so that the node does not retry while the conflict lasts.
    """
    if conflict := find_file_conflict(paths, files):
        if paths.rollback_ready_flag.exists():
            build = (read_optional_text(paths.rollback_dir / "build") or "").split()[0]
            write_atomic(paths.rollback_dir / "build", f"{build} {conflict.path}\n")
        raise OSError(str(conflict))


def save_rollback_snapshot(paths: Paths, files: Iterable[Path], units: str, build: str) -> None:
    """Back up files so that undo.sh can restore them and restart the given units.

    `build` identifies the agent that is on trial. The list of files is written last, because
    undo.sh acts as soon as it exists.
    """
    shutil.rmtree(paths.rollback_dir, ignore_errors=True)
    names = [str(path) for path in files]
    for path in filter(os.path.lexists, names):
        saved = Path(f"{paths.rollback_dir}/before{path}")
        saved.parent.mkdir(parents=True, exist_ok=True)
        shutil.copy2(path, saved, follow_symlinks=False)
    paths.rollback_dir.mkdir(parents=True, exist_ok=True)
    write_atomic(paths.rollback_dir / "restart", units)
    write_atomic(paths.rollback_dir / "build", build)
    # rollback.sh starts a rollback when the agent keeps crashing. This ID lets it ignore a crash of
    # the current process, which still runs the code from before the update.
    write_atomic(paths.rollback_dir / "brought_by", os.environ.get("INVOCATION_ID", "") + "\n")
    errors = read_task_errors(paths.task_errors, hash_file(paths.agent_file)[:12])
    write_atomic(paths.errors_before_trial, json.dumps(to_json(errors)))
    os.sync()
    write_atomic(paths.rollback_list, "".join(f"{name}\n" for name in names), sync=True)


def replace_agent(release: Release, paths: Paths) -> None:
    """Install a release's loader.py, with a backup for rollback. Raises `OSError`.

    The node has a working agent after every step, so a crash at any point is safe.
    """
    code = (paths.releases_dir / str(release.generation) / "loader.py").read_bytes()
    save_rollback_snapshot(paths, [paths.agent_file], "undo.timer", f"{release.build}\n")
    # undo.timer restores the backup unless the new agent works in time. systemd also starts that
    # rollback after three crashes in a row.
    try_systemctl("restart", "undo.timer")
    write_atomic(paths.agent_file, code, sync=True)
    # The flag says that the new agent is completely in place.
    paths.rollback_ready_flag.touch()
    logging.warning("Installed the agent (loader.py) from release %d.", release.generation)


def read_trial_id(paths: Paths) -> str:
    """Return the identifier of the update that is on trial, or "" if there is none.

    An update is on trial from its installation until it is confirmed or rolled back. The identifier
    is the text saved with the backup, which starts with the agent's build ID.
    """
    if paths.rollback_ready_flag.exists():
        return read_optional_text(paths.rollback_dir / "build") or ""
    return ""


def has_new_task_errors(paths: Paths) -> bool:
    """Return whether a task has recently failed in a way that the update on trial may have caused.

    An error that the previous agent had too is the node's own fault, and must not block all
    updates. The release check is never excused, because without it no later fix could arrive.
    """
    earlier: TaskErrors = read_json(paths.errors_before_trial, TaskErrors) or {}
    for task, error in TASK_ERRORS.recent.items():
        is_old = task in earlier and earlier[task].kind == error.kind
        if task == RELEASE_CHECK_TASK or not is_old:
            return True
    return False


def extend_trial(paths: Paths) -> None:
    """Postpone the automatic rollback of an update, because the agent could not test it.

    A systemd timer rolls an update back unless the agent works with it. If the agent reached too
    few peers, the network may be at fault instead of the update. So the timer is restarted, for up
    to `PEER_CONTACT_TIMEOUT_SECONDS` after the update was installed.
    """
    # The flag was written when the trial began. `abs` allows for a clock that was set back.
    if abs(time.time() - paths.rollback_ready_flag.stat().st_mtime) < PEER_CONTACT_TIMEOUT_SECONDS:
        run_systemd_command("systemctl", "restart", "undo.timer")


def discard_rollback_snapshot(paths: Paths) -> bool:
    """Delete the rollback backup, or return False if undo.sh is using it. Raises `OSError`.

    undo.sh locks the list of backed-up files while it restores them. A missing list means that
    there is nothing to delete.
    """
    import fcntl  # noqa: PLC0415 - Tests also import this module on systems without fcntl.

    with contextlib.suppress(FileNotFoundError), paths.rollback_list.open() as undo_list:
        try:
            fcntl.flock(undo_list, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            return False
        paths.rollback_list.unlink()
        shutil.rmtree(paths.rollback_dir, ignore_errors=True)
    return True


def record_good_trial_run(trial: str, last_good_trial: str | None, paths: Paths) -> None:
    """Count a successful main loop pass, and make an update permanent after two in a row.

    A newly installed agent update is on trial: it can still be rolled back. `trial` is the ID of
    that trial. `last_good_trial` has the same value if the previous pass succeeded too.
    Raises `OSError`.
    """
    if read_trial_id(paths) != trial:  # Another trial has begun meanwhile.
        return
    if last_good_trial != trial:
        # This is the first good run. The next one reads the file as `last_good_trial`.
        write_atomic(paths.trial_good_run, trial)
        return
    if discard_rollback_snapshot(paths):
        logging.warning("The update has passed its trial period and will not be rolled back.")
