"""Refuses units of the service that start a container where the cluster cannot stop it."""

import re
from collections.abc import Collection, Mapping
from pathlib import PurePosixPath
from typing import NamedTuple

from agent.service.dependency_table import STARTS_PROPERTIES
from deploy import CommandError
from deploy.cluster.service import Service
from deploy.release.service_files import list_unit_file_names
from deploy.review.project.unit_syntax import (
    join_unit_lines,
    list_commands,
    list_setting_values,
    split_commands,
)

STARTING_SUBCOMMANDS = frozenset(("play", "restart", "run", "start", "up"))
COMMAND_GROUPS = frozenset(("compose", "container", "kube", "pod"))
"""Another subcommand follows these words."""
ENGINE_PATTERN = re.compile(r"(docker|podman)(-compose)?")
FLAG_PATTERN = re.compile(
    r"-D|--(debug|tls|tlsverify|syslog|transient-store|compatibility|verbose|no-ansi|.*=.*)"
)
"""Matches the options before a subcommand that are not followed by a value."""
LAUNCHER_PATTERN = re.compile(
    r"(ba|da)?sh|env|exec|flock|ionice|nice|nohup|runuser|setpriv|su|sudo|timeout|\w+=.*"
    r"|if|then|elif|else|while|until|do"
)
PRINTING_PROGRAMS = frozenset(("echo", "logger", "printf"))
CGROUPS_IN_UNIT_PATTERN = re.compile(r"""\bcgroups\s*[= ]\s*["']?(disabled|split)\b""")
"""Matches Podman's option, and the same setting in containers.conf."""
REMOTE_PATTERN = re.compile(r"(ssh|tcp)://(?!localhost|127\.)")


class PlacedFile(NamedTuple):
    """A local file, and where a node gets it. A file in `setup` has only a name there."""

    path: str
    destination: PurePosixPath
    content: bytes

    @property
    def unit(self) -> str:
        """The name of the unit that the file would define or, as a drop-in, change."""
        if self.destination.suffix == ".conf":
            return self.destination.parent.stem
        return self.destination.name


def find_subcommand(arguments: list[str]) -> str:
    """Return what Docker or Podman is told to do, such as `up` for `compose -f a.yml up`."""
    words = iter(arguments)
    for word in words:
        if word.startswith("-"):
            if not FLAG_PATTERN.fullmatch(word):
                next(words, None)
        elif word not in COMMAND_GROUPS:
            return word
    return ""


def find_escaping_container(words: list[str], configuration: str) -> str | None:
    """Return the program and subcommand if a command plainly starts a container outside its unit.

    `configuration` is the text of all shipped files, which may hold further options for Podman.
    """
    names = [PurePosixPath(word).name for word in words]
    engines = [index for index, name in enumerate(names) if ENGINE_PATTERN.fullmatch(name)]
    # A user or a lock file may have the engine's name, as in `sudo -u podman podman run`.
    position = next((index for index in engines if index + 1 not in engines), None)
    if position is None:
        return None
    is_launched = any(map(LAUNCHER_PATTERN.fullmatch, (names[0], words[0])))
    if position and (not is_launched or PRINTING_PROGRAMS.intersection(names[:position])):
        return None
    engine = names[position]
    arguments = words[position + 1 :]
    subcommand = find_subcommand(arguments)
    if subcommand not in STARTING_SUBCOMMANDS:
        return None
    if REMOTE_PATTERN.search(" ".join(words[: words.index(subcommand)])):
        return None  # The container runs on another machine.
    if subcommand == "run":
        # The options of other units do not count. Those of a `podman create` count for `start`.
        configuration = " ".join([*arguments, re.sub(r"(?m)^\s*Exec.*", "", configuration)])
    if engine.startswith("podman") and CGROUPS_IN_UNIT_PATTERN.search(configuration):
        return None
    groups = [word for word in arguments[: arguments.index(subcommand)] if word in COMMAND_GROUPS]
    return " ".join([engine, *groups, subcommand])


def select_files_of_service(
    service: Service | None, files: Collection[PlacedFile]
) -> list[PlacedFile]:
    """Return the system units and drop-ins that run on the active node only."""
    # Rootless containers stay inside the unit of their user's systemd instance.
    candidates = [file for file in files if "/systemd/user/" not in str(file.destination)]
    names = set(list_unit_file_names(service)) if service else set()
    on_every_node = set()
    for file in candidates:
        values = list_setting_values(file.content, "PartOf|WantedBy|UpheldBy|RequiredBy")
        targets = " ".join(values).split()
        if "active.target" in targets:
            names.add(file.unit)
        elif "multi-user.target" in targets:
            on_every_node.add(file.unit)
    selected: list[PlacedFile] = []
    while added := [file for file in candidates if file.unit in names and file not in selected]:
        selected += added
        for file in added:
            pulled_in = list_setting_values(file.content, "|".join((*STARTS_PROPERTIES, "Unit")))
            for name in set(" ".join(pulled_in).split()) - on_every_node:
                names |= {name, re.sub(r"@.*\.", "@.", name)}
            if file.unit.endswith((".timer", ".path", ".socket")):
                names.add(f"{file.unit.rpartition('.')[0]}.service")
    return selected


def refuse_escaping_containers(
    service: Service | None, contents: Mapping[str, bytes], destinations: Mapping[str, str]
) -> None:
    """Raise `CommandError` if a unit of the service plainly starts a container outside itself.

    Both mappings have the local paths of the shipped configuration files as their keys.
    """
    files = [
        PlacedFile(path, PurePosixPath(destinations[path]), content)
        for path, content in contents.items()
    ]
    configuration = "\n".join(map(join_unit_lines, contents.values()))
    for file in select_files_of_service(service, files):
        for line in list_commands(file.content, r"Exec\w+"):
            for words in split_commands(line):
                if command := find_escaping_container(words, configuration):
                    raise CommandError(
                        f"{file.path} runs `{command}`, which starts a container outside the unit."
                        " After a failover, that container could keep running on the old node."
                        " Start it with `podman run --cgroups=disabled` instead, as the container"
                        " example does: see docs/applications/container/README.md."
                    )
