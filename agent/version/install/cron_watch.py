"""Refuses an installation that adds a cron job which would run on every node.

The cron files are compared before and after the setup script, except while dpkg runs. Another
program, such as an extension of Azure, may write one at the same time. So a new job is first only
disabled, and the script runs again. The version is refused if it then adds a job once more. A job
that does not come back is restored, and the agent warns of it, as of the jobs of a proven version.

A job is disabled by removing it, because a script may test for its line or its file. The state is
kept in files, so that neither dpkg's hooks nor a power cut lose it.
"""

import contextlib
import json
import shutil
import stat
from collections.abc import Collection, Iterator
from pathlib import Path
from typing import NamedTuple

from agent.util.files import hash_file, read_optional_text, write_atomic
from agent.util.programs import ProgramError, run_program
from agent.util.refusal import RefusalError, format_refusal
from agent.version.install.cron_jobs import (
    CRON_REFUSAL_PREFIX,
    SYSTEM_CRONTABS,
    advise_on_cron_job,
    does_cron_run_on_passive_nodes,
    find_unguarded_command,
    is_cron_script,
    list_unguarded_jobs,
    read_cron_file,
)
from agent.version.install.setup_state import (
    SetupError,
    SetupPaths,
    is_version_proven,
    read_lines,
    write_lines,
)

PACKAGE_QUERY_SECONDS = 60
DISABLED_JOBS_BACKUP = "/var/backups/disabled-cron-jobs"


class CronWatch(NamedTuple):
    """What has happened to the cron files since the setup script began, by their paths."""

    seen_jobs: dict[str, list[str]]
    seen_change_times: dict[str, int]
    added_jobs: dict[str, list[str]]  # The list is empty if a file was only written again.
    original_jobs: dict[str, list[str]] | None = None  # These were there at the first look.


def load_cron_watch(paths: SetupPaths) -> CronWatch | None:
    """Return the state of the comparison, or None if no setup script is being watched."""
    with contextlib.suppress(ValueError, TypeError):
        return CronWatch(*json.loads(read_optional_text(paths.cron_watch) or ""))
    return None


def read_change_time(paths: SetupPaths, name: str) -> int:
    """Return when a cron file has last been written, or 0 if it is gone."""
    with contextlib.suppress(OSError):
        return Path(paths.root, name[1:]).lstat().st_ctime_ns
    return 0


def advance_cron_watch(paths: SetupPaths, watch: CronWatch | None, *, blames_script: bool) -> None:
    """Look at the cron files, and record their changes since the last look, or ignore them."""
    if watch is None:
        return
    jobs = list_unguarded_jobs(paths)
    times = {name: read_change_time(paths, name) for name in jobs}
    added = dict(watch.added_jobs)
    for name in jobs if blames_script else ():
        new = [job for job in jobs[name] if job not in watch.seen_jobs.get(name, ())]
        if new or times[name] != watch.seen_change_times.get(name):
            added[name] = [*added.get(name, ()), *new]
    original = jobs if watch.original_jobs is None else watch.original_jobs
    watch = CronWatch(jobs, times, added, original)
    write_atomic(paths.cron_watch, json.dumps(watch), sync=True, mode=0o600)


def is_cron_file_of_package(paths: SetupPaths, name: str) -> bool:
    """Return whether a package has a cron file for its own jobs. /etc/crontab is everybody's."""
    query = ("dpkg-query", f"--admindir={Path(paths.root, 'var/lib/dpkg')}", "--search", name)
    with contextlib.suppress(ProgramError):
        run_program(
            *query, timeout_seconds=PACKAGE_QUERY_SECONDS, capture_stdout=True, capture_stderr=True
        )
        return name not in SYSTEM_CRONTABS
    return False


def find_jobs_of_script(paths: SetupPaths) -> dict[str, list[str]]:
    """Return the cron files that the script has written, each with the jobs that are new in it."""
    advance_cron_watch(paths, load_cron_watch(paths), blames_script=True)
    watch = load_cron_watch(paths) or CronWatch({}, {}, {})

    def select_new(name: str, added: list[str]) -> list[str]:
        original = (watch.original_jobs or {}).get(name, [])
        if len(watch.seen_jobs[name]) <= len(original):
            return []  # An old job may get another command each time, such as a random delay.
        return [job for job in added if job in watch.seen_jobs[name] and job not in original]

    return {
        name: select_new(name, added)
        for name, added in watch.added_jobs.items()
        if name in watch.seen_jobs and not is_cron_file_of_package(paths, name)
    }


def disable_cron_jobs(paths: SetupPaths, jobs: dict[str, list[str]]) -> None:
    """Remove jobs from their cron files, and keep a copy of each file."""
    for name in filter(jobs.get, jobs):
        path = Path(paths.root, name[1:])
        paths.disabled_cron_dir.mkdir(mode=0o700, exist_ok=True)
        copy = ("cp", "--archive", "--parents", "--remove-destination")
        run_program(*copy, name[1:], str(paths.disabled_cron_dir), cwd=Path(paths.root))
        print(f"Disabled a new cron job in {name}.", flush=True)
        lines = read_cron_file(paths, name).split("\n")
        kept = [line for line in lines if find_unguarded_command(name, line) not in jobs[name]]
        has_other_job = any(line.lstrip().startswith(tuple("@*0123456789")) for line in kept)
        if is_cron_script(name) or (name.startswith("/etc/cron.d/") and not has_other_job):
            path.unlink()
        else:
            write_cron_lines(path, kept)


def write_cron_lines(path: Path, lines: list[str]) -> None:
    """Replace the lines of a cron file, and keep its owner and its mode."""
    status = path.stat()
    write_atomic(
        path,
        "\n".join(lines).encode(errors="surrogateescape"),
        sync=True,
        mode=stat.S_IMODE(status.st_mode),
        owner=(status.st_uid, status.st_gid),
    )


def delete_replaced_cron_files(paths: SetupPaths, shipped: Collection[str]) -> None:
    """Delete a script's cron files that `files` replaces, or they would return as the originals."""
    for name in list_unguarded_jobs(paths).keys() & set(shipped).difference(SYSTEM_CRONTABS):
        if not is_cron_file_of_package(paths, name):
            Path(paths.root, name[1:]).unlink()


def keep_disabled_cron_files(paths: SetupPaths) -> None:
    """Give up the jobs that another version has disabled. One may have been somebody else's."""
    if paths.disabled_cron_dir.exists():
        backups = Path(paths.root, DISABLED_JOBS_BACKUP[1:])
        backups.mkdir(mode=0o700, parents=True, exist_ok=True)
        copy = ("cp", "--archive", "--remove-destination", "-T")
        run_program(*copy, str(paths.disabled_cron_dir), str(backups))
        shutil.rmtree(paths.disabled_cron_dir)
        print(f"The disabled cron jobs are now in {DISABLED_JOBS_BACKUP}.", flush=True)


def restore_cron_files(paths: SetupPaths, skipped: Collection[str]) -> list[str]:
    """Put back the files whose jobs were disabled, except for some, and return their paths."""
    restored = []
    for copy in list(paths.disabled_cron_dir.rglob("*")):
        name = f"/{copy.relative_to(paths.disabled_cron_dir)}"
        if copy.is_dir() or name in skipped:
            continue
        path = Path(paths.root, name[1:])
        if path.is_file() and not is_cron_script(name):  # It may have gained other lines since.
            lines = read_cron_file(paths, name).splitlines()
            earlier = copy.read_text(errors="surrogateescape").splitlines()
            lost = [each for each in earlier if find_unguarded_command(name, each)]
            write_cron_lines(path, [*lines, *(each for each in lost if each not in lines), ""])
            copy.unlink()
        else:
            run_program("mv", "--force", "-T", str(copy), str(path))
        restored.append(name)
    return restored


def judge_cron_jobs(paths: SetupPaths) -> None:
    """Accept or disable the jobs of a script that has succeeded. Raises `SetupError`, `OSError`."""
    jobs = find_jobs_of_script(paths)
    new_files = [name for name in jobs if jobs[name]]
    is_repeated = paths.disabled_cron_dir.exists()
    warned = [*read_lines(paths.warned_cron_files), *restore_cron_files(paths, new_files), *jobs]
    if warned:
        write_lines(paths.warned_cron_files, warned)
    if not new_files or not does_cron_run_on_passive_nodes(paths) or is_version_proven(paths):
        shutil.rmtree(paths.disabled_cron_dir, ignore_errors=True)
        return
    disable_cron_jobs(paths, jobs)
    if not is_repeated:
        raise OSError("The installation will run again, to see whether it has added that job.")
    message = (
        f"{CRON_REFUSAL_PREFIX}{new_files[0]}, which the node has disabled, because it would run on"
        f" every node; {advise_on_cron_job(paths, new_files[0])}"
    )
    print(format_refusal(RefusalError("cron_job_on_every_node", message)), flush=True)
    raise SetupError(message)


@contextlib.contextmanager
def refuse_new_cron_jobs(paths: SetupPaths) -> Iterator[None]:
    """Watch the cron files while the block runs the script. Raises `SetupError`, `OSError`."""
    disable_cron_jobs(paths, find_jobs_of_script(paths))  # An attempt may have been interrupted.
    files_hash = hash_file(paths.setup_checksums)
    if read_lines(paths.cron_watch_version) != [files_hash]:
        keep_disabled_cron_files(paths)
        write_lines(paths.cron_watch_version, [files_hash])
    advance_cron_watch(paths, CronWatch({}, {}, {}), blames_script=False)
    try:
        yield
    except (SetupError, OSError):
        disable_cron_jobs(paths, find_jobs_of_script(paths))
        raise
    else:
        judge_cron_jobs(paths)
    finally:
        paths.cron_watch.unlink(missing_ok=True)
