"""Refuses a project that ships `migrate-once`, but would start without having migrated.

Only unit files can be judged. A project passes if a script may supply what they lack.
"""

import re
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path, PurePosixPath

from agent.service.dependency_table import REQUIRES_PROPERTIES, STARTS_PROPERTIES
from deploy.cluster.service import Service
from deploy.release.service_files import ServiceFiles
from deploy.release.service_ports import uses_apache
from deploy.review.project.configuration_warnings import MAX_CONFIGURATION_BYTES
from deploy.review.project.migration_warnings import RECIPE_PROGRAM
from deploy.review.project.unit_syntax import join_unit_lines, list_setting_values

RECIPE_LINK = "docs/recipes.md#create-and-migrate-the-database"
SCRIPT_SIGNATURE = b"migrate_once.marks"
IDENTIFYING_SCRIPT_SIGNATURE = b"identify_build"
"""The script of 0.17.1 keeps the last ID that `migrate-once identify` has computed."""
RUN_PATTERN = re.compile(rf"{RECIPE_PROGRAM}\W+run\b")
UNIT_FILE_PATTERN = re.compile(r".*/systemd/system/(\w[^/]*[\w@]\.\w+?)(?:\.d/[^/]+\.conf)?")
REQUIRING_SETTINGS = "|".join(REQUIRES_PROPERTIES)
STARTING_SETTINGS = "|".join((*STARTS_PROPERTIES, "Unit", "Service"))
TRIGGER_SUFFIXES = (".path", ".socket", ".timer")


class ShippedUnits:
    """The unit files and drop-ins of a version."""

    def __init__(self, contents: Mapping[str, bytes]) -> None:
        """Take the content of each such file by its path on the node."""
        self.files: dict[str, list[bytes]] = {}
        for path, content in sorted(contents.items()):
            if match := UNIT_FILE_PATTERN.fullmatch(path):
                self.files.setdefault(match[1], []).append(content)

    def list_values(self, unit: str, name_pattern: str) -> list[str]:
        """Return the values of the matching settings of a unit, and of its template."""
        names = dict.fromkeys([re.sub(r"@.*\.", "@.", unit), unit])
        files = [content for name in names for content in self.files.get(name, ())]
        return [value for content in files for value in list_setting_values(content, name_pattern)]

    def list_words(self, unit: str, name_pattern: str) -> set[str]:
        """Return the words in the matching settings of a unit, with `%i` filled in."""
        instance = unit.partition("@")[2].rpartition(".")[0]
        return set(" ".join(self.list_values(unit, name_pattern)).replace("%i", instance).split())

    def runs_migration(self, unit: str, name_pattern: str = r"Exec\w+") -> bool:
        """Return whether one of a unit's commands is `migrate-once run`."""
        return any(map(RUN_PATTERN.search, self.list_values(unit, name_pattern)))

    def is_migration_step(self, unit: str) -> bool:
        """Return whether a unit migrates for others, and not before its own server."""
        is_oneshot = "oneshot" in self.list_words(unit, "Type")
        return is_oneshot and self.runs_migration(unit, "ExecStart")

    def list_started(self, listed: Iterable[str]) -> set[str]:
        """Return the listed units, and those that they start."""
        started: set[str] = set()
        pending = set(listed)
        # An instance may name ever longer instances of its own template.
        for _ in range(len(self.files) + 2):
            started |= pending
            jobs = {
                f"{n.rpartition('.')[0]}.service" for n in pending if n.endswith(TRIGGER_SUFFIXES)
            }
            pending = jobs.union(*(self.list_words(unit, STARTING_SETTINGS) for unit in pending))
            pending -= started
        return started


def read_small_files(files: ServiceFiles, paths: Iterable[str]) -> Iterator[tuple[str, bytes]]:
    """Yield the content of each of these paths on the node, unless it is large or a link."""
    wanted = set(paths)
    for source in files.sources:
        for path, file in source.files.items():
            if (
                path in wanted
                and not file.link_target
                and file.size_bytes < MAX_CONFIGURATION_BYTES
            ):
                with files.locate_errors(source.key, source.target):
                    content = Path(file.path).read_bytes()
                yield path, content


def mentions(contents: Iterable[bytes], pattern: str) -> bool:
    """Return whether a pattern occurs in one of the files, outside its comments."""
    return any(re.search(pattern, join_unit_lines(content)) for content in contents)


def validate_migration_wiring(files: ServiceFiles, setup_files: Mapping[str, bytes]) -> None:
    """Raise `CommandError` if a version has `migrate-once`, and its units do not wait for it."""
    service = files.service
    paths = {path for source in files.sources for path in source.files}
    candidates = (path for path in paths if path.endswith(f"/{RECIPE_PROGRAM}"))
    scripts = {
        path: content
        for path, content in read_small_files(files, candidates)
        if SCRIPT_SIGNATURE in content
    }
    if not scripts:
        return
    unit_paths = set(filter(UNIT_FILE_PATTERN.fullmatch, paths))
    units = ShippedUnits(dict(read_small_files(files, unit_paths)))
    other_paths = paths - unit_paths - scripts.keys()
    setup = [file for file in setup_files.values() if len(file) < MAX_CONFIGURATION_BYTES]

    def is_called_by_script(subcommand: str) -> bool:
        others = (content for _, content in read_small_files(files, other_paths))
        calling = (content for content in others if RECIPE_PROGRAM.encode() in content)
        return mentions([*setup, *calling], rf"{RECIPE_PROGRAM}\W+{subcommand}\b")

    script = min(scripts)
    if IDENTIFYING_SCRIPT_SIGNATURE in scripts[script]:
        unit_files = [content for contents in units.files.values() for content in contents]
        is_identified = mentions([*setup, *unit_files], r"\sidentify\s")
        if not is_identified and not is_called_by_script("identify"):
            raise service.config.make_error(
                f"your copy of {RECIPE_PROGRAM} needs `{RECIPE_PROGRAM} identify` in a setup"
                " script, or it skips new migrations. Replace the copy with the present script,"
                f" which needs no such line: see {RECIPE_LINK}.",
                "files",
                script,
            )
    # A setup script, or a file such as a Quadlet, can add a dependency that no unit file shows.
    in_etc = (path for path in other_paths if path.startswith("/etc/") and "/systemd/" in path)
    additions = [*setup, *dict(read_small_files(files, in_etc)).values()]
    problem = find_wiring_problem(service, units, additions)
    if problem and not is_called_by_script("run"):
        raise service.config.make_error(f"{problem} See {RECIPE_LINK}.", "units")


def find_wiring_problem(service: Service, units: ShippedUnits, additions: list[bytes]) -> str:
    """Return why the service would not wait for its migration and what to do, or ""."""
    started = units.list_started(service.units)
    needed = set(service.units).union(*(units.list_words(n, REQUIRING_SETTINGS) for n in started))
    runners = sorted(filter(units.runs_migration, {*units.files, *started}))
    for name in runners:
        stem = re.escape(PurePosixPath(name).stem)
        if mentions(additions, rf"\b{stem}\.service\b|systemctl\b.*\s{stem}(\s|$)"):
            return ""
    needed_runners = [name for name in runners if name in needed]
    if not needed_runners and runners:
        return (
            f"no listed unit runs or requires {runners[0]}, so your service would start without its"
            f' migrations. Add "{runners[0]}" to `units`.'
        )
    if not needed_runners:
        return (
            f"`files` has {RECIPE_PROGRAM}, but no listed unit runs it, so your service would start"
            ' without its migrations. Add "migrate" to `units`, and begin the ExecStart= of'
            f" migrate.service with `/usr/local/bin/{RECIPE_PROGRAM} run`. If you have no"
            " migrations, remove the script from `files`."
        )
    # The node's Apache gets clients only when all listed units have started.
    if uses_apache(service) or not all(map(units.is_migration_step, needed_runners)):
        return ""
    earlier = set(needed_runners).union(*(units.list_words(n, "After") for n in needed_runners))
    others = {name for name in started - earlier if name.endswith(".service")}
    is_ordered = any(units.list_words(n, "Before") & started for n in needed_runners) or any(
        units.list_words(name, "After").intersection(needed_runners) for name in others
    )
    if is_ordered or not others:
        return ""
    step = needed_runners[0]
    return (
        f"no listed unit is ordered after {step}, so your service would start during its"
        f" migrations. Add the lines Requires={step} and After={step} to the [Unit] section of"
        " each unit that uses the database."
    )
