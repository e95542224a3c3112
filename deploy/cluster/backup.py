"""Parses and validates the `[backup]` table of `cluster.toml`."""

import re
from collections.abc import Collection, Mapping
from dataclasses import replace
from pathlib import PurePosixPath

from deploy.cluster.service import BackupSettings, ConfigText, Service

BACKUP_TABLE = "backup"
BACKUP_EXAMPLES = {
    "repository": '"restic.env"',
    "files": '["/opt/billing/storage"]',
    "dumps": '{ "/var/lib/postgresql" = "dump.sh" }',
    "skip": '["/opt/billing/thumbnails"]',
    "schedule": '"02:30"',
    "keep_days": "30",
    "keep_months": "12",
}
"""The keys of the table, each with a valid value."""

MAX_KEPT_PERIODS = 9999
# systemd takes at most four words, whereas a schedule of cron has five.
SCHEDULE_PATTERN = re.compile(r"[\w*][\w*:,./~+-]*( +[\w*:,./~+-]+){0,3} *", re.ASCII)
DATABASE_DIRECTORY_PATTERN = re.compile(
    "/var/lib/(cassandra|clickhouse|couchdb|elasticsearch|etcd|influxdb|ldap|mariadb|mongodb|mysql"
    "|neo4j|opensearch|postgresql|rabbitmq|redis|valkey)(/.*)?"
)


def make_value_error(config: ConfigText, key: str, value: object) -> Exception:
    """Return the error for a key's invalid value."""
    message = f"{key} = {value!r} is invalid in [backup]. Use a value like {BACKUP_EXAMPLES[key]}."
    return config.make_error(message, key)


def parse_paths(config: ConfigText, key: str, value: object) -> tuple[str, ...]:
    """Return a list of directories without final slashes. A single string counts as a list."""
    items = [value] if isinstance(value, str) else value
    if not isinstance(items, list) or not all(isinstance(item, str) for item in items):
        raise make_value_error(config, key, value)
    return tuple(str(PurePosixPath(item)) for item in items)


def parse_dumps(config: ConfigText, value: object) -> dict[str, str]:
    """Return the local script for each directory."""
    if not isinstance(value, Mapping) or not all(
        name and isinstance(name, str) for name in value.values()
    ):
        raise make_value_error(config, "dumps", value)
    return {str(PurePosixPath(directory)): name for directory, name in value.items()}


def parse_count(config: ConfigText, key: str, value: object, minimum: int) -> int:
    """Return a number of days or months."""
    if type(value) is not int or not minimum <= value <= MAX_KEPT_PERIODS:
        raise make_value_error(config, key, value)
    return value


def parse_text(config: ConfigText, key: str, value: object, pattern: re.Pattern[str]) -> str:
    """Return a string that matches a pattern."""
    if not isinstance(value, str) or not pattern.fullmatch(value):
        raise make_value_error(config, key, value)
    return value


def validate_directories(
    config: ConfigText, backup: BackupSettings, shared: Collection[str]
) -> None:
    """Raise `CommandError` unless the table names each shared directory once, and in a safe way."""
    named = [*backup.files, *backup.dumps, *backup.skipped]
    for directory in (*named, *shared):
        if directory not in shared:
            problem = "is not one of the `directories` of [service]. Name only those"
        elif directory not in named:
            problem = "is missing. Add it to `files`, to `dumps` or to `skip`"
        elif named.count(directory) > 1:
            problem = "is named twice. Keep it in only one of `files`, `dumps` and `skip`"
        elif directory in backup.files and DATABASE_DIRECTORY_PATTERN.fullmatch(directory):
            problem = (
                "belongs to a database, so a copy of its files would be damaged. Move it from"
                " `files` to `dumps`, as docs/backups.md describes"
            )
        else:
            continue
        raise config.make_error(f"in [backup], {directory} {problem}.", BACKUP_TABLE, directory)
    if not backup.files and not backup.dumps:
        raise config.make_error(
            "[backup] saves nothing. Add one of the `directories` of [service] to `files` or to"
            " `dumps`.",
            BACKUP_TABLE,
        )


def add_backup_table(config: ConfigText, table: object, service: Service | None) -> Service:
    """Return the service with the backups that a table describes, or raise `CommandError`."""
    if not isinstance(table, Mapping) or service is None:
        raise config.make_error(
            "backup must be one table, beside a [service] table. Write the line [backup] at the end"
            " of the file, and its keys below it.",
            BACKUP_TABLE,
        )
    # [service] has a key `files` too, so errors must point below this table's header.
    header = config.find_line_number(BACKUP_TABLE, "\n") or 1
    lines = config.text.split("\n")[header - 1 :]
    config = ConfigText(config.path, "\n" * (header - 1) + "\n".join(lines))
    if unknown := sorted(table.keys() - BACKUP_EXAMPLES.keys()):
        raise config.make_error(
            f"[backup] has no key {unknown[0]!r}. Its keys are {', '.join(BACKUP_EXAMPLES)}. Move"
            " any other line above [backup].",
            unknown[0],
        )
    if "repository" not in table:
        raise config.make_error(
            '[backup] needs a line like repository = "restic.env", with one of the `secrets`.',
            BACKUP_TABLE,
        )
    backup = BackupSettings(
        secret=parse_text(config, "repository", table["repository"], re.compile(".+")),
        files=parse_paths(config, "files", table.get("files", [])),
        dumps=parse_dumps(config, table.get("dumps", {})),
        skipped=parse_paths(config, "skip", table.get("skip", [])),
        schedule=parse_text(config, "schedule", table.get("schedule", "02:30"), SCHEDULE_PATTERN),
        keep_days=parse_count(config, "keep_days", table.get("keep_days", 30), 1),
        keep_months=parse_count(config, "keep_months", table.get("keep_months", 12), 0),
    )
    validate_directories(config, backup, service.directories)
    return replace(service, backup=backup)
