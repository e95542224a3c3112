"""Finds units that run a migration tool at every start of the service."""

import re
from collections.abc import Iterator
from pathlib import PurePosixPath

from deploy.review.project.configuration_warnings import ConfigurationFiles
from deploy.review.project.unit_syntax import list_commands, split_commands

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

SCRIPT_RUNNERS = frozenset(("bun", "composer", "npm", "pnpm", "yarn"))
"""These programs run a script of the project by its name, as in `npm run migrate`."""
MIGRATION_SCRIPT_PATTERN = re.compile(
    r"((db|prisma)[:_-])?migrat(e|ions?)([:_-](db|deploy|latest|prod|production|run|up))?"
)

RECIPE_PROGRAM = "migrate-once"


def review_migrations(files: ConfigurationFiles) -> Iterator[str]:
    """Yield a warning for each file that applies migrations in `ExecStartPre=`."""
    for path, content in files.items():
        migrations = map(find_migration, list_commands(content, "ExecStartPre"))
        if migration := next(filter(None, migrations), None):
            yield (
                f"warning: {path} runs `{migration}` in ExecStartPre=, and so at every start. If a"
                " new version fails, the tool may keep the old version from starting, and a restart"
                " repeats a migration that has failed halfway. Run the tool once for each build"
                " instead: see docs/recipes.md#create-and-migrate-the-database."
            )


def find_migration(command_line: str) -> str | None:
    """Return the tool and the subcommand with which a command line applies migrations, or None.

    The result has no other argument, because a database's URL may contain a password.
    """
    commands = [
        [PurePosixPath(word).name for word in words] for words in split_commands(command_line)
    ]
    program = next(iter(commands[0]), "")
    is_known = program in MIGRATION_COMMANDS or program in SCRIPT_RUNNERS
    if not is_known and not LAUNCHER_PATTERN.fullmatch(program):
        return None
    for words in commands:
        if RECIPE_PROGRAM in words or PREVIEW_OPTIONS.intersection(words):
            continue
        for position, tool in enumerate(words):
            for subcommand in MIGRATION_COMMANDS.get(tool, ()):
                if f" {subcommand} " in f" {' '.join(words[position + 1 :])} ":
                    return f"{tool} {subcommand}"
            if tool in SCRIPT_RUNNERS and (script := find_script_name(words[position + 1 :])):
                return f"{tool} run {script}"
    return None


def find_script_name(arguments: list[str]) -> str | None:
    """Return the script that the arguments of a program such as npm name, if it migrates."""
    names = [word for word in arguments if not word.startswith("-")]
    for subcommand in ("run", "run-script"):
        if subcommand in names:
            names = names[names.index(subcommand) + 1 :]
    return names[0] if names and MIGRATION_SCRIPT_PATTERN.fullmatch(names[0]) else None
