"""The trial of what a release brings, agent or other files: two good runs in a row.

If there are none, undo.sh takes back whatever is in its list (undo.timer). If the runs crash, it
does so at once (rollback.service).
"""

import contextlib
import logging
import os
import shutil
import time
from collections.abc import Iterable, Mapping
from pathlib import Path

from agent.config.release import Release
from agent.update.manifest import TRIAL_FILES_UNTIL_0_5_0, find_file_conflict, update_manifest
from agent.util.files import read_optional_text, write_atomic
from agent.util.paths import Paths
from agent.util.systemctl import run_systemd_command, try_systemctl

MAX_TRIAL_ATTEMPTS = 3  # of a build on a node
PEER_CONTACT_TIMEOUT_SECONDS = 600  # how long a trial waits until it hears of others


def find_build_rejection(paths: Paths, build: str) -> str | None:
    """Why this node does not try this build again, or None."""
    tries = [
        line.partition(" ")
        for line in (read_optional_text(paths.rolled_back_builds) or "").splitlines()
    ]
    reasons = [reason for tried, _, reason in tries if tried == build]
    # It begins with the path of somebody else's file, which may be gone by now.
    in_the_way = (reason for reason in reasons if os.path.lexists(reason.partition(" ")[0]))
    often = reasons.count("") >= MAX_TRIAL_ATTEMPTS
    return next(in_the_way, "it failed on this node: publish another one" if often else None)


def fail_trial_on_file_conflict(paths: Paths, files: Mapping[Path, str]) -> None:
    """Fail a trial if somebody else has made one of the files that come next. Raises `OSError`.

    Three failures take it back at once, and the reason stays beside the build.
    """
    if why := find_file_conflict(paths, files):
        if paths.rollback_ready_flag.exists():
            build = (read_optional_text(paths.rollback_dir / "build") or "").split()[0]
            write_atomic(paths.rollback_dir / "build", f"{build} {why}\n")
        raise OSError(why)


def save_rollback_snapshot(paths: Paths, files: Iterable[Path], units: str, build: str) -> None:
    """Save what undo.sh needs. It restores everything as soon as the list exists."""
    shutil.rmtree(paths.rollback_dir, ignore_errors=True)
    names = [str(path) for path in files]
    for path in filter(os.path.lexists, names):
        saved = Path(f"{paths.rollback_dir}/before{path}")
        saved.parent.mkdir(parents=True, exist_ok=True)
        shutil.copy2(path, saved, follow_symlinks=False)
    paths.rollback_dir.mkdir(parents=True, exist_ok=True)
    write_atomic(paths.rollback_dir / "restart", units)
    write_atomic(paths.rollback_dir / "build", build)
    write_atomic(paths.rollback_dir / "brought_by", os.environ.get("INVOCATION_ID", "") + "\n")
    os.sync()
    write_atomic(paths.rollback_list, "".join(f"{name}\n" for name in names), sync=True)


def replace_agent(release: Release, paths: Paths) -> None:
    """Replace the agent. After each step, the node has one that runs. Raises `OSError`."""
    code = (paths.releases_dir / str(release.generation) / "loader.py").read_bytes()
    save_rollback_snapshot(paths, [paths.agent_file], "undo.timer", f"{release.build}\n")
    try_systemctl("restart", "undo.timer")  # three runs that crash end a trial, too
    write_atomic(paths.agent_file, code, sync=True)
    paths.rollback_ready_flag.touch()
    logging.warning("File loader.py is replaced by that of release %d.", release.generation)


def read_trial_id(paths: Paths) -> str:
    """What is on trial, "" for nothing.

    An agent of 0.5.0 or older, which has put this one in place, has marked it in another way.
    """
    mark = (
        paths.rollback_dir / "build" if paths.rollback_ready_flag.exists() else paths.legacy_trial
    )
    return read_optional_text(mark) or ""


def extend_trial(trial: str, paths: Paths) -> None:
    """Go on with a trial after a good run that heard of nobody: it may be the network's fault."""
    began, timer = paths.rollback_ready_flag, "undo.timer"
    if not began.exists():
        began, timer = paths.legacy_trial, "rollback.timer"
        write_atomic(
            paths.config_dir / "loader.unheard", trial
        )  # then that agent tries this one again
    if abs(time.time() - began.stat().st_mtime) < PEER_CONTACT_TIMEOUT_SECONDS:
        run_systemd_command("systemctl", "restart", timer)


def discard_rollback_snapshot(paths: Paths) -> bool:
    """Remove what undo.sh needs. False if that is at work: then it wins. Raises `OSError`."""
    import fcntl  # noqa: PLC0415 - tests read this file too, where there is no Linux

    with contextlib.suppress(FileNotFoundError), paths.rollback_list.open() as undo_list:
        try:
            fcntl.flock(undo_list, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            return False
        paths.rollback_list.unlink()
        shutil.rmtree(paths.rollback_dir, ignore_errors=True)
    return True


def record_good_trial_run(trial: str, good: str | None, paths: Paths) -> None:
    """End this trial after two good runs in a row. Raises `OSError`."""
    if read_trial_id(paths) != trial:  # another one has begun
        return
    if good != trial:
        write_atomic(paths.trial_good_run, trial)
        return
    if paths.legacy_trial.exists():
        update_manifest(paths, {})  # the files that older releases have brought
        for name in reversed(TRIAL_FILES_UNTIL_0_5_0.split()):
            (paths.config_dir / name).unlink(missing_ok=True)
    if discard_rollback_snapshot(paths):
        logging.warning("What the release brought is proven.")
