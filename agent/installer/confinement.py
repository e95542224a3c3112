"""Lets the operator's own units write only to the places that cluster.toml lists.

A write elsewhere then fails, instead of being confirmed and staying behind in the next move.
"""

import shlex
import zlib
from collections.abc import Collection, Iterable
from pathlib import PurePosixPath

from agent.disk.listed_places import (
    CONFINEMENT_DROP_IN,
    EVERYWHERE,
    PLACES_WITHOUT_ENTRY,
    is_inside_any,
)
from agent.installer.confinement_scripts import LINK_MOUNTS_SCRIPT, MOUNT_LINK_COUNT
from agent.installer.description import NodeService
from agent.installer.mounting_units import does_unit_mount
from agent.installer.own_units import ANY_CONNECTION, find_own_services
from agent.installer.units import UNIT_DIR, UnitProperties

LINK_MOUNTS_PATH = "/usr/local/lib/active-passive/link-writable-mounts"
MOUNT_LINKS_DIR = "/run/writable-mounts"
HOME_TREES = ("/home", "/root")  # ProtectSystem=strict leaves these writable.
MAIL_QUEUES = tuple(
    f"/var/spool/{name}"
    for name in ("dma", "exim4", "mqueue-client", "nullmailer", "postfix/maildrop")
)
"""`sendmail` writes here. A mail server that runs on every node delivers that after a move too."""
PROTECTED_SYSTEM_TREES = {
    "yes": ("/usr", "/boot", "/efi"),
    "full": ("/usr", "/boot", "/efi", "/etc"),
}
CONFINEMENT_HEADER = """\
# The cluster has written this file, so that the unit can write only to `directories` and
# `local_directories` of cluster.toml, and to the places that need no entry.
[Service]
"""


def split_path_property(unit: UnitProperties, key: str) -> list[str]:
    """Return the entries of a property such as ReadOnlyPaths, without their prefixes."""
    text = unit.get(key, "")
    try:
        words = shlex.split(text)
    except ValueError:  # systemctl quotes only some of these properties.
        words = text.split()
    return [word.lstrip("-+") for word in words]


def list_closed_paths(unit: UnitProperties) -> list[str]:
    """Return what a unit's own settings protect or replace, and the drop-in must leave alone."""
    closed = [
        *PROTECTED_SYSTEM_TREES.get(unit.get("ProtectSystem", ""), ()),
        *split_path_property(unit, "ReadOnlyPaths"),
        *split_path_property(unit, "InaccessiblePaths"),
        *(entry.split(":")[0] for entry in split_path_property(unit, "TemporaryFileSystem")),
        # An entry is SOURCE:DESTINATION, with or without options.
        *(entry.split(":")[:2][-1] for entry in split_path_property(unit, "BindReadOnlyPaths")),
    ]
    if unit.get("ProtectHome", "no") != "no":
        closed += [*HOME_TREES, "/run/user"]
    if unit.get("PrivateTmp", "no") != "no":
        closed += ["/tmp", "/var/tmp"]  # noqa: S108
    return closed


def omit_paths_inside(paths: Iterable[str], directories: Collection[str]) -> list[str]:
    """Return those of the paths that are in none of the directories."""
    return [path for path in paths if not is_inside_any(PurePosixPath(path), directories)]


def format_unit_words(words: Iterable[str], prefix: str = "") -> str:
    """Return words as a unit file needs them, each with a prefix (systemd.syntax(7))."""
    escapes = str.maketrans({"\\": "\\\\", '"': '\\"', "%": "%%"})
    return " ".join(f'"{prefix}{word.translate(escapes)}"' for word in words)


def render_mount_settings(unit: UnitProperties, skipped: list[str]) -> list[str]:
    """Return the lines that keep the shared disk, network shares and tmpfs mounts writable."""
    directory = f"{MOUNT_LINKS_DIR}/{zlib.crc32(repr(skipped).encode()):08x}"
    command = f"-+:{LINK_MOUNTS_PATH} {directory} {format_unit_words(skipped)}"
    links = (f"-{directory}/{number}" for number in range(1, MOUNT_LINK_COUNT + 1))
    # ExecCondition= runs before the unit's own ExecStartPre= commands, which may wait for a share.
    keys = ["ExecCondition", "ExecStartPre"] if unit.get("ExecStartPre") else ["ExecCondition"]
    return [
        *(f"{key}={command}" for key in keys),
        # Directly below a writable directory, systemd would drop the links as redundant.
        f"ReadOnlyPaths=-{MOUNT_LINKS_DIR}",
        f"ReadWritePaths={' '.join(links)}",
    ]


def render_confinement(unit: UnitProperties, places: Collection[str]) -> str:
    """Return the drop-in that limits a unit's writes to the places, or "" if it needs none.

    The drop-in never allows a write that the unit's own settings forbid.
    """
    closed = list_closed_paths(unit)
    writable = omit_paths_inside(places, closed)
    lines = []
    if unit.get("ProtectSystem") == "strict" or "/" in closed:
        writable = [path for path in writable if is_inside_any(PurePosixPath(path), HOME_TREES)]
    else:
        lines += ["ProtectSystem=strict", *render_mount_settings(unit, [*writable, *closed])]
    # ProtectHome= would not allow for a listed place in a home directory.
    if homes := omit_paths_inside(HOME_TREES, [*writable, *closed]):
        lines.append(f"ReadOnlyPaths={format_unit_words(homes, '-')}")
    if writable:  # An empty value would delete the unit's own list.
        lines.append(f"ReadWritePaths={format_unit_words(writable, '-')}")
    return CONFINEMENT_HEADER + "".join(f"{line}\n" for line in lines) if lines else ""


def render_confinement_files(service: NodeService, shipped: Collection[str]) -> dict[str, bytes]:
    """Return the files that confine the service, by path. `shipped` has the operator's paths.

    systemd must have loaded the units without the drop-ins of an earlier installation.
    """
    if EVERYWHERE in service.local_directories:
        return {}
    places = [*PLACES_WITHOUT_ENTRY, *MAIL_QUEUES, *service.directories, *service.local_directories]
    texts = {}
    for unit in find_own_services(service.units, shipped):
        name = unit["Id"].replace(ANY_CONNECTION, "@.service")
        if unit.get("RootDirectory") or unit.get("RootImage") or does_unit_mount(unit, shipped):
            print(f"{name} is not confined, because it mounts file systems or has its own root.")
        elif drop_in := render_confinement(unit, places):
            texts[LINK_MOUNTS_PATH] = LINK_MOUNTS_SCRIPT
            texts[f"{UNIT_DIR}/{name}.d/{CONFINEMENT_DROP_IN}"] = drop_in
    return {path: text.encode() for path, text in texts.items()}
