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

from agent.facts.release import Release
from agent.software.manifest import MARKS_UNTIL_0_5_0, why_in_the_way, write_down
from agent.tools.files import Paths, read_mark, write_atomic
from agent.tools.programs import ask_systemd, tell_systemd

MOST_TRIES = 3  # of a build on a node
NEWS_SECONDS = 600  # how long a trial waits until it hears of others


def why_failed(paths: Paths, build: str) -> str:
    """Why this node does not try this build again, or ""."""
    tries = [line.partition(" ") for line in (read_mark(paths.refused) or "").splitlines()]
    reasons = [reason for tried, _, reason in tries if tried == build]
    # It begins with the path of somebody else's file, which may be gone by now.
    in_the_way = (reason for reason in reasons if os.path.lexists(reason.partition(" ")[0]))
    often = reasons.count("") >= MOST_TRIES
    return next(in_the_way, "it failed on this node: publish another one" if often else "")


def check_paths(paths: Paths, files: Mapping[Path, str]) -> None:
    """Fail a trial if somebody else has made one of the files that come next. Raises `OSError`.

    Three failures take it back at once, and the reason stays beside the build.
    """
    if why := why_in_the_way(paths, files):
        if paths.undo_ready.exists():
            build = (read_mark(paths.undo / "build") or "").split()[0]
            write_atomic(paths.undo / "build", f"{build} {why}\n")
        raise OSError(why)


def save_for_undo(paths: Paths, files: Iterable[Path], units: str, build: str) -> None:
    """Save what undo.sh needs. It restores everything as soon as the list exists."""
    shutil.rmtree(paths.undo, ignore_errors=True)
    names = [str(path) for path in files]
    for path in filter(os.path.lexists, names):
        saved = Path(f"{paths.undo}/before{path}")
        saved.parent.mkdir(parents=True, exist_ok=True)
        shutil.copy2(path, saved, follow_symlinks=False)
    paths.undo.mkdir(parents=True, exist_ok=True)
    write_atomic(paths.undo / "restart", units)
    write_atomic(paths.undo / "build", build)
    write_atomic(paths.undo / "brought_by", os.environ.get("INVOCATION_ID", "") + "\n")
    os.sync()
    write_atomic(paths.undo_list, "".join(f"{name}\n" for name in names), sync=True)


def replace_loader(release: Release, paths: Paths) -> None:
    """Replace the agent. After each step, the node has one that runs. Raises `OSError`."""
    code = (paths.releases / str(release.generation) / "loader.py").read_bytes()
    save_for_undo(paths, [paths.loader], "undo.timer", f"{release.build}\n")
    tell_systemd("restart", "undo.timer")  # three runs that crash end a trial, too
    write_atomic(paths.loader, code, sync=True)
    paths.undo_ready.touch()
    logging.warning("File loader.py is replaced by that of release %d.", release.generation)


def trial_here(paths: Paths) -> str:
    """What is on trial, "" for nothing.

    An agent of 0.5.0 or older, which has put this one in place, has marked it in another way.
    """
    mark = paths.undo / "build" if paths.undo_ready.exists() else paths.old_trial
    return read_mark(mark) or ""


def wait_for_news(trial: str, paths: Paths) -> None:
    """Go on with a trial after a good run that heard of nobody: it may be the network's fault."""
    began, timer = paths.undo_ready, "undo.timer"
    if not began.exists():
        began, timer = paths.old_trial, "rollback.timer"
        write_atomic(paths.etc / "loader.unheard", trial)  # then that agent tries this one again
    if abs(time.time() - began.stat().st_mtime) < NEWS_SECONDS:
        ask_systemd("systemctl", "restart", timer)


def remove_undo(paths: Paths) -> bool:
    """Remove what undo.sh needs. False if that is at work: then it wins. Raises `OSError`."""
    import fcntl  # noqa: PLC0415 - tests read this file too, where there is no Linux

    with contextlib.suppress(FileNotFoundError), paths.undo_list.open() as undo_list:
        try:
            fcntl.flock(undo_list, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            return False
        paths.undo_list.unlink()
        shutil.rmtree(paths.undo, ignore_errors=True)
    return True


def end_trial(trial: str, good: str | None, paths: Paths) -> None:
    """End this trial after two good runs in a row. Raises `OSError`."""
    if trial_here(paths) != trial:  # another one has begun
        return
    if good != trial:
        write_atomic(paths.good_run, trial)
        return
    if paths.old_trial.exists():
        write_down(paths, {})  # the files that older releases have brought
        for name in reversed(MARKS_UNTIL_0_5_0.split()):
            (paths.etc / name).unlink(missing_ok=True)
    if remove_undo(paths):
        logging.warning("What the release brought is proven.")
