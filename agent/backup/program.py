"""The entry point of `backup.py`. The job's unit and the operator's command run it as root."""

import argparse
import json
import subprocess
import sys
import time
from pathlib import Path

from agent.backup import job, kept_data, restore
from agent.backup.catalog import describe_backup, read_snapshots, select_backups
from agent.backup.records import (
    BACKUP_UNIT,
    EXIT_NO_DISK,
    EXIT_REFUSED,
    TABLE_PATH,
    BackupError,
    BackupTable,
    Listing,
)
from agent.backup.repository import Repository
from agent.backup.shared_disk import NoDiskError, SharedDisk
from agent.directories.path_rules import MOUNT_POINT
from agent.util.files import read_optional_text
from agent.util.json_codec import from_json, read_json, to_json
from agent.util.paths import Paths
from agent.util.programs import ProgramError, run_program


def parse_arguments() -> argparse.Namespace:
    """Return the action and its options."""
    parser = argparse.ArgumentParser(description="Use `active-passive backup` and `restore`.")
    parser.add_argument("action", choices=("job", "now", "list", "plan", "restore", "delete"))
    parser.add_argument("ids", nargs="*")
    parser.add_argument("--name", default="")
    parser.add_argument("--stop-id", default="")
    for flag in ("--create-repository", "--take-over", "--discard-present", "--undo"):
        parser.add_argument(flag, action="store_true")
    return parser.parse_args()


def read_version() -> str:
    """Return the name of the node's version of the service, or only its hash during a trial."""
    paths = Paths()
    name = (read_json(paths.status) or {}).get("application")
    return str(name or read_optional_text(paths.config_dir / "setup.version") or "").strip()


def read_table() -> BackupTable:
    """Return the `[backup]` table of the node's version."""
    if not Path(TABLE_PATH).exists():
        raise BackupError(
            "The installed version has no [backup] table. Add one to cluster.toml as"
            " docs/backups.md describes, and run `active-passive publish`."
        )
    table: BackupTable = from_json(BackupTable, json.loads(Path(TABLE_PATH).read_bytes()))
    return table


def start_job() -> int:
    """Run the job's unit, so that the agent sees its result. Print its log, and return 0 or 1."""
    started_at = time.time()
    print("Making a backup. It goes on if you interrupt this command.")
    has_failed = False
    try:  # The unit has a time limit.
        run_program("systemctl", "start", BACKUP_UNIT, timeout_seconds=None, capture_stderr=True)
    except ProgramError:
        has_failed = True
    run_program("journalctl", "--sync")
    options = ("--quiet", "--no-pager", "--output=cat", f"--since=@{started_at:.6f}")
    run_program("journalctl", *options, f"--unit={BACKUP_UNIT}")
    is_saved = SharedDisk(Path(MOUNT_POINT)).read_job().saved_at >= int(started_at)
    return int(has_failed or not is_saved)


def run_action(options: argparse.Namespace, disk: SharedDisk, table: BackupTable) -> None:
    """Do what the command line asks for."""
    repository = Repository(Path(table.secret))
    ids, stop_id, may_discard = options.ids, options.stop_id, options.discard_present
    if options.action == "job":
        job.run_job(disk, repository, table, read_version())
    elif options.action == "now":
        flags = {"may_create": options.create_repository, "may_take_over": options.take_over}
        job.permit_backups(disk, repository, options.name, **flags)
        sys.exit(start_job())
    elif options.action == "list":
        snapshots = read_snapshots(repository)
        backups = tuple(describe_backup(each, snapshots) for each in select_backups(snapshots))
        print(json.dumps(to_json(Listing(backups, kept_data.list_kept_data(disk)))))
    elif options.action == "delete":
        kept_data.delete_kept_data(disk)
    elif options.action == "plan":
        if options.undo:
            lines = restore.plan_undo(disk, table, stop_id, "".join(ids))
        else:
            lines = restore.plan_restore(disk, repository, table, ids, may_discard=may_discard)
        for line in lines:
            print(line)
    elif not Paths().hold_boot_rule.exists():
        raise BackupError("The service is not stopped, so no data was changed.")
    elif options.undo:
        restore.run_undo(disk, stop_id, "".join(ids))
    else:
        parts = restore.find_parts(ids, read_snapshots(repository), table)
        restore.run_restore(disk, repository, parts, stop_id, may_discard=may_discard)


def main() -> None:
    """Run an action, and turn its failure into a message and an exit code."""
    sys.stdout.reconfigure(line_buffering=True)  # type: ignore[union-attr]
    try:
        run_action(parse_arguments(), SharedDisk(Path(MOUNT_POINT)), read_table())
    except (BackupError, OSError, subprocess.TimeoutExpired) as error:
        print(error, file=sys.stderr)
        sys.exit(EXIT_NO_DISK if isinstance(error, NoDiskError) else EXIT_REFUSED)


if __name__ == "__main__":
    main()
