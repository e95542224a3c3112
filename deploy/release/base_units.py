"""Finds what ties a version's units to its build: the code of kept units, and confinement."""

import posixpath
import re
from collections.abc import Iterator, Mapping
from fnmatch import fnmatchcase
from functools import cache, cached_property
from pathlib import PurePosixPath

from agent.data.listed_places import EVERYWHERE, is_inside_any
from agent.version.install.description import BUILD_TREES, NodeService
from agent.version.install.mounting_units import (
    MAX_SCRIPT_BYTES,
    MOUNT_COMMAND_PATTERN,
    decode_shell_script,
    iter_command_texts,
)
from agent.version.install.unit_credentials import (
    LATER_COMMAND_PROPERTIES,
    PLAIN_KILL_PATTERN,
    compile_fixed_path_pattern,
    has_fixed_credential_path,
)
from agent.version.install.units import UNIT_DIR
from deploy.release.service_files import ServiceFiles
from deploy.review.project.migration_wiring import UNIT_FILE_PATTERN, ShippedUnits
from deploy.review.project.unit_syntax import join_unit_lines

BUILD_PATH_PATTERN = re.compile(
    rf"(?<![\w/])({'|'.join(tree.rstrip('/') for tree in BUILD_TREES)})(?![\w.-])([\w.@+*/-]*)"
)
VARIABLE_PATTERN = re.compile(r"%\w|\$+\{?\w+\}?")
MAX_LINK_DEPTH = 40


class VersionUnits:
    """The services of which a version has the unit file or a drop-in."""

    def __init__(
        self, service: NodeService, files: ServiceFiles, setup_files: Mapping[str, bytes]
    ) -> None:
        self.service = service
        self.files = files
        self.setup_files = setup_files
        # A setup script probably installs its unit files under their own names.
        contents = {f"{UNIT_DIR}/{name}": content for name, content in setup_files.items()}
        paths = (path for path in files.node_files if "/systemd/" in path)
        contents |= {p: files.read_node_file(p) for p in paths if UNIT_FILE_PATTERN.fullmatch(p)}
        self.units = ShippedUnits(contents)
        self.names = sorted(name for name in self.units.files if name.endswith(".service"))
        self.kept = set(filter(self.is_kept, self.names))
        kept_parts = [(part, name) for name in sorted(self.kept) for part in self.list_parts(name)]
        self.find_user_of_part = cache(
            lambda part: next((name for glob, name in kept_parts if fnmatchcase(part, glob)), None)
        )

    def is_kept(self, name: str) -> bool:
        """Return whether `keep_running` has a service, or its instance, trigger or wrapper."""
        for kept in self.service.keep_running or ():
            if kept.endswith(".socket") and not self.units.list_words(kept, "Accept"):
                continue  # A socket stays up anyway, and its server restarts.
            stem = kept.rpartition(".")[0]
            services = {f"{stem}.service", *self.units.list_words(kept, "Unit|Service")}
            services |= {re.sub(r"@.*\.", "@.", service) for service in services}
            if name in services or name.startswith(f"{stem}@"):  # Such as postgresql@.service.
                return True
            is_wrapper = "oneshot" in self.units.list_words(kept, "Type")
            if is_wrapper and kept in self.units.list_words(name, "PartOf"):
                return True
        return False

    def is_file_of_restarted_unit(self, path: str) -> bool:
        """Return whether a path is the file or a drop-in of a service that certainly restarts."""
        match = UNIT_FILE_PATTERN.fullmatch(path)
        if not match or match[1] not in self.names or match[1] in self.kept:
            return False
        # `keep_running` may know any other unit by an alias.
        return match[1] in self.service.units or f"{UNIT_DIR}/{match[1]}" in self.files.node_files

    def list_values(self, name: str, *keys: str) -> list[str]:
        """Return the values of a unit's settings without prefixes. An empty one clears a list."""
        found = []
        for key in keys:
            values: list[str] = []
            for value in map(str.strip, self.units.list_values(name, key)):
                values = [*values, value.lstrip("-@:+!|")] if value else []
            found += values
        return found

    def get_working_directory(self, name: str) -> str:
        """Return a unit's working directory, or "" if it sets none."""
        return "".join(map(posixpath.normpath, self.list_values(name, "WorkingDirectory")[-1:]))

    def follow_links(self, path: str) -> str:
        """Return the path to which the links of the version lead."""
        for _ in range(MAX_LINK_DEPTH):
            for link in map(str, (path, *PurePosixPath(path).parents)):
                file = self.files.node_files.get(link)
                if file and file.link_target:
                    target = posixpath.join(posixpath.dirname(link), file.link_target)
                    path = posixpath.normpath(target + path.removeprefix(link))
                    break
            else:
                break
        return path

    def read_script(self, path: str) -> str:
        """Return the text of a shell script that is in `files` or in `setup`, or else ""."""
        target = self.follow_links(path)
        if target in self.files.node_files:
            content = self.files.read_node_file(target, MAX_SCRIPT_BYTES)
        else:
            content = self.setup_files.get(posixpath.basename(path), b"")
        return decode_shell_script(path, content)

    def iter_texts(self, name: str, *keys: str) -> Iterator[str]:
        """Yield some commands of a unit, and the shell scripts that they lead to."""
        commands = "\n".join(self.list_values(name, *keys))
        directory = self.get_working_directory(name)
        return iter_command_texts(commands, directory, self.files.node_files, self.read_script)

    def list_parts(self, name: str) -> Iterator[str]:
        """Yield a pattern such as /opt/shop for each part of the build that a unit runs."""
        keys = ("ExecCondition", "ExecStartPre", "ExecStart", *LATER_COMMAND_PROPERTIES)
        programs = (command.split()[0] for command in self.list_values(name, *keys) if command)
        texts = (
            *self.iter_texts(name, *keys),
            *self.list_values(name, "WorkingDirectory", "Environment", "EnvironmentFile"),
            *(f"/usr/local/bin/{program}" for program in programs if "/" not in program),
        )
        data = {*self.service.directories, *self.service.local_directories} - {EVERYWHERE}
        for tree, rest in BUILD_PATH_PATTERN.findall(VARIABLE_PATTERN.sub("*", "\n".join(texts))):
            path = tree + rest
            if path in self.files.node_files or not is_inside_any(PurePosixPath(path), data):
                yield f"{tree}/{rest.lstrip('/').partition('/')[0] or '*'}"

    def find_kept_user(self, path: str) -> str | None:
        """Return a kept unit that runs the part of the build which has a file, or None."""
        tree = next(filter(path.startswith, BUILD_TREES))
        return self.find_user_of_part(tree + path.removeprefix(tree).partition("/")[0])

    @cached_property
    def files_with_fixed_paths(self) -> list[str]:
        """The files that mention systemd's directory of credentials. This reads the whole build."""
        read = self.files.read_node_file
        return [path for path in self.files.node_files if b"/run/credentials/" in read(path)]

    def describe_credentials(self, name: str) -> str:
        """Return whether a unit's later commands need credentials, and where they look for them."""
        commands = self.list_values(name, *LATER_COMMAND_PROPERTIES)
        has_credentials = self.units.list_values(name, r"(?:Load|Set|Import)Credential\w*")
        if not has_credentials or all(map(PLAIN_KILL_PATTERN.fullmatch, commands)):
            return "not needed"
        if has_fixed_credential_path("\n".join(map(join_unit_lines, self.units.files[name]))):
            return "fixed in the unit"
        pattern = compile_fixed_path_pattern(name)
        paths = self.files_with_fixed_paths
        fixed = (path for path in paths if pattern.search(self.files.read_node_file(path)))
        return next(fixed, "in the variable")

    def list_confinements(self) -> Iterator[tuple[str, list[object]]]:
        """Yield each unit with what confinement.py reads from its commands and from the build."""
        places = self.service.local_directories
        for name in self.names if EVERYWHERE not in places else ():
            texts = self.iter_texts(name, "ExecStartPre", "ExecStart", "ExecStartPost")
            directory = self.get_working_directory(name)
            is_created = any(PurePosixPath(place).is_relative_to(directory) for place in places)
            facts: list[object] = [
                any(map(MOUNT_COMMAND_PATTERN.search, texts)),
                bool(self.list_values(name, "ExecStartPre")),
                directory if is_created else "",
                self.describe_credentials(name),
            ]
            yield name, facts
