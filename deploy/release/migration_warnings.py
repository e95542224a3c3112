"""Finds units that run a migration tool at every start of the service."""

import re
from collections.abc import Iterator
from pathlib import PurePosixPath

from deploy.release.configuration_warnings import ConfigurationFiles
from deploy.release.service_files import convert_to_unix_text

MIGRATION_COMMANDS = {
    "aerich": ("upgrade",),
    "alembic": ("upgrade",),
    "artisan": ("migrate",),
    "atlas": ("migrate apply",),
    "console": ("doctrine:migrations:migrate",),
    "dbmate": ("up", "migrate"),
    "diesel": ("migration run",),
    "django": ("migrate",),
    "django-admin": ("migrate",),
    "dotnet": ("ef database update",),
    "drizzle-kit": ("migrate",),
    "flask": ("db upgrade",),
    "flyway": ("migrate",),
    "goose": ("up",),
    "knex": ("migrate:latest", "migrate:up"),
    "liquibase": ("update",),
    "manage.py": ("migrate",),
    "migrate": ("up",),
    "mix": ("ecto.migrate",),
    "phinx": ("migrate",),
    "prisma": ("migrate deploy",),
    "rails": ("db:migrate", "db:prepare"),
    "rake": ("db:migrate", "db:prepare"),
    "sequelize": ("db:migrate",),
    "sequelize-cli": ("db:migrate",),
    "sqlx": ("migrate run",),
    "typeorm": ("migration:run",),
    "yoyo": ("apply",),
}
"""The arguments with which each well-known program applies migrations."""

PREVIEW_OPTIONS = frozenset(("--check", "--dry-run", "--plan", "--pretend", "--sql"))

LAUNCHER_PATTERN = re.compile(
    r"(bundle|node|php|python|ruby)[\d.]*|bunx?|npm|npx|pnpm|yarn|pipenv|poetry|uv"
    r"|(ba|da)?sh|env|flock|nice|runuser|setpriv|sudo|timeout|docker|podman"
)
"""Matches programs that always run their arguments. Any other program may decide not to."""

RECIPE_PROGRAM = "migrate-once"
EXEC_START_PRE_PATTERN = re.compile(r"(?m)^[ \t]*ExecStartPre[ \t]*=[ \t]*[-@:+!|]*(.*)")
SEPARATOR_PATTERN = re.compile(r"&&|\|\||;\s")
COMMENT_PATTERN = re.compile(r"(?m)^[ \t]*[#;].*\n?")


def review_migrations(files: ConfigurationFiles) -> Iterator[str]:
    """Yield a warning for each file that applies migrations in `ExecStartPre=`."""
    for path, content in files.items():
        migrations = map(find_migration, list_pre_start_commands(content))
        if migration := next(filter(None, migrations), None):
            yield (
                f"warning: {path} runs `{migration}` in ExecStartPre=, and so at every start. If a"
                " new version fails, the tool may keep the old version from starting, and a restart"
                " repeats a migration that has failed halfway. Run the tool once for each build"
                " instead: see docs/recipes.md#create-and-migrate-the-database."
            )


def list_pre_start_commands(unit: bytes) -> list[str]:
    """Return the command line of each `ExecStartPre=` in a unit or a drop-in."""
    text = convert_to_unix_text(unit, "/etc/").decode(errors="replace")
    # systemd ignores a comment even between the parts of a continued line.
    text = COMMENT_PATTERN.sub("", text).replace("\\\n", " ")
    return EXEC_START_PRE_PATTERN.findall(text)


def find_migration(command_line: str) -> str | None:
    """Return the tool and the subcommand with which a command line applies migrations, or None.

    The result has no other argument, because a database's URL may contain a password.
    """
    commands = [split_words(command) for command in SEPARATOR_PATTERN.split(command_line)]
    program = next(iter(commands[0]), "")
    if program not in MIGRATION_COMMANDS and not LAUNCHER_PATTERN.fullmatch(program):
        return None
    for words in commands:
        if RECIPE_PROGRAM in words or PREVIEW_OPTIONS.intersection(words):
            continue
        for position, tool in enumerate(words):
            for subcommand in MIGRATION_COMMANDS.get(tool, ()):
                if f" {subcommand} " in f" {' '.join(words[position + 1 :])} ":
                    return f"{tool} {subcommand}"
    return None


def split_words(command: str) -> list[str]:
    """Return the words of a command, without quotes and without the directories of paths."""
    return [PurePosixPath(word).name for word in re.findall(r"""[^\s"']+""", command)]
