"""Lets the operator's own units write only to the places that cluster.toml lists.

A write elsewhere then fails, instead of being confirmed and staying behind in the next move.

A deploy in place does not run this. So deploy/release/base_units.py must know all that is read here
from the build, and from the ordinary lines of a unit.
"""

import os
import shlex
import zlib
from collections.abc import Collection, Iterable
from pathlib import PurePosixPath

from agent.data.listed_places import (
    CONFINEMENT_DROP_IN,
    EVERYWHERE,
    UNCONFINED_UNITS_PATH,
    is_inside_any,
    list_places_without_entry,
)
from agent.service.membership import ANY_INSTANCE
from agent.version.install.confinement_scripts import MOUNT_LINK_COUNT, render_preparation_script
from agent.version.install.description import NodeService
from agent.version.install.missing_places import (
    DirectoryRights,
    describe_home_caches,
    describe_local_directories,
    find_unit_account,
    list_network_shares,
)
from agent.version.install.mounting_units import does_unit_mount
from agent.version.install.own_units import find_started_units
from agent.version.install.unit_credentials import (
    SECOND_PATH_SETTINGS,
    find_fixed_credential_path,
    may_need_credentials_later,
)
from agent.version.install.units import UNIT_DIR, UnitProperties

PREPARATION_PATH = "/usr/local/lib/active-passive/prepare-writable-places"
MOUNT_LINKS_DIR = "/run/writable-mounts"
HOME_TREES = ("/home", "/root")  # ProtectSystem=strict leaves these writable.
PROTECTED_SYSTEM_TREES = {
    "yes": ("/usr", "/boot", "/efi"),
    "full": ("/usr", "/boot", "/efi", "/etc"),
}
CONFINEMENT_HEADER = """\
# The cluster has written this file, so that the unit can write only to `directories` and
# `local_directories` of cluster.toml, and to the places that need no entry.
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


def is_strict(unit: UnitProperties) -> bool:
    """Return whether a unit's own settings make everything read-only that they do not name."""
    return unit.get("ProtectSystem") == "strict" or "/" in list_closed_paths(unit)


def would_lose_credentials(unit: UnitProperties) -> bool:
    """Return whether only the confinement would hide credentials from a command of the unit."""
    return not is_strict(unit) and not list_closed_paths(unit) and may_need_credentials_later(unit)


def list_writable_places(unit: UnitProperties, places: Iterable[str]) -> list[str]:
    """Return those of the places that the unit's own settings do not forbid."""
    writable = omit_paths_inside(places, list_closed_paths(unit))
    if is_strict(unit):
        return [path for path in writable if is_inside_any(PurePosixPath(path), HOME_TREES)]
    return writable


def render_drop_in(section: str, lines: Iterable[str]) -> str:
    """Return a drop-in with one section."""
    return f"{CONFINEMENT_HEADER}[{section}]\n" + "".join(f"{line}\n" for line in lines)


def render_drop_ins(
    unit: UnitProperties, writable: Collection[str], socket: str | None
) -> dict[str, str]:
    """Return the drop-ins that limit a unit's writes, by the name of the unit that gets each.

    `socket` starts an instance of the unit for each connection. It prepares the places for all.
    """
    closed = list_closed_paths(unit)
    skipped = [*writable, *closed]
    lines = []
    arguments = ""
    if not is_strict(unit):
        directory = f"{MOUNT_LINKS_DIR}/{zlib.crc32(repr(skipped).encode()):08x}"
        arguments = f" {directory} {format_unit_words(skipped)}"
        links = (f"-{directory}/{number}" for number in range(1, MOUNT_LINK_COUNT + 1))
        lines += [
            "ProtectSystem=strict",
            # Directly below a writable directory, systemd would drop the links as redundant.
            f"ReadOnlyPaths=-{MOUNT_LINKS_DIR}",
            f"ReadWritePaths={' '.join(links)}",
        ]
    # ProtectHome= would not allow for a listed place in a home directory.
    if homes := omit_paths_inside(HOME_TREES, skipped):
        lines.append(f"ReadOnlyPaths={format_unit_words(homes, '-')}")
    if writable:  # An empty value would delete the unit's own list.
        lines.append(f"ReadWritePaths={format_unit_words(writable, '-')}")
    if not lines:
        return {}
    if would_lose_credentials(unit):
        lines += SECOND_PATH_SETTINGS
    name = get_drop_in_unit(unit)
    if socket:
        watch = [
            f"ExecStartPost=-+:{PREPARATION_PATH} --watch{arguments}",
            f"ExecStopPost=-+{PREPARATION_PATH} --end-watch",
        ]
        return {name: render_drop_in("Service", lines), socket: render_drop_in("Socket", watch)}
    # ExecCondition= runs before the unit's own ExecStartPre= commands, which may wait for a share.
    keys = ["ExecCondition", "ExecStartPre"] if unit.get("ExecStartPre") else ["ExecCondition"]
    lines += [f"{key}=-+:{PREPARATION_PATH}{arguments}" for key in keys]
    return {name: render_drop_in("Service", lines)}


def render_working_directory(unit: UnitProperties, created: Collection[str]) -> str:
    """Return a line that lets the preparation run although the working directory has vanished."""
    directory = unit.get("WorkingDirectory", "")
    if directory not in created or "@" in unit["Id"]:  # Each instance may have its own.
        return ""
    return f"WorkingDirectory=-{directory.replace('%', '%%')}\n"


def get_drop_in_unit(unit: UnitProperties) -> str:
    """Return the name of a unit, or of its template if it stands for all instances."""
    return unit["Id"].replace(ANY_INSTANCE, "@.")


def explain_exemption(
    unit: UnitProperties, service: NodeService, shipped: Collection[str]
) -> str | None:
    """Return why one of the operator's own units is not confined, or None if it is."""
    if EVERYWHERE in service.local_directories:
        return '`local_directories` has "/"'
    if unit.get("RootDirectory") or unit.get("RootImage"):
        return "it has its own root directory"
    if does_unit_mount(unit, shipped):
        return "a start command or its script appears to mount a file system or to run Podman"
    if would_lose_credentials(unit):
        own_files = [*shipped, *filter(None, [service.script])]
        if file := find_fixed_credential_path(unit, own_files):
            return (
                f"{file} has a fixed path to its credentials, which systemd would hide from its"
                " stop, reload and post-start commands"
            )
    return None


def render_preparation(directories: dict[str, DirectoryRights]) -> str:
    """Return the program that runs before a confined unit, and creates the missing directories."""
    lines = {
        path: f"d {format_unit_words([path])} {mode:04o} {uid} {gid}"
        for path, (mode, uid, gid) in directories.items()
    }
    return render_preparation_script(lines)


def render_confinement_files(service: NodeService, shipped: Collection[str]) -> dict[str, bytes]:
    """Return the files that confine the service, by path. `shipped` has the operator's paths.

    systemd must have loaded the units without the drop-ins of an earlier installation.
    """
    started = find_started_units(service.units, shipped)
    listed = [*service.directories, *service.local_directories]
    common = [*list_places_without_entry(started.names, ()), *listed]
    shares = list_network_shares()
    local_directories = describe_local_directories(service.local_directories, shares)
    caches: dict[str, DirectoryRights] = {}
    exemptions = dict.fromkeys(started.own_on_every_node, "it runs on every node")
    drop_ins: dict[str, str] = {}
    for unit in started.own_services:
        name = get_drop_in_unit(unit)
        if reason := explain_exemption(unit, service, shipped):
            exemptions[name] = reason
            continue
        account = find_unit_account(unit)
        if account and is_inside_any(PurePosixPath(account.pw_dir), [*common, *shares]):
            account = None  # All of that home is writable.
        homes = [account.pw_dir] if account and account.pw_dir.startswith("/") else []
        places = [*list_places_without_entry(started.names, homes), *listed]
        writable = list_writable_places(unit, places)
        if account:
            own_caches = describe_home_caches(account)
            caches = {path: own_caches[path] for path in writable if path in own_caches} | caches
        drop_ins |= render_drop_ins(unit, writable, started.sockets.get(unit["Id"]))
        if name in drop_ins:
            drop_ins[name] += render_working_directory(unit, local_directories)

    texts = {f"{UNIT_DIR}/{name}.d/{CONFINEMENT_DROP_IN}": text for name, text in drop_ins.items()}
    if drop_ins:
        texts[PREPARATION_PATH] = render_preparation(caches | local_directories)
    if exemptions:
        notes = [f"{name} is not confined, because {why}.\n" for name, why in exemptions.items()]
        texts[UNCONFINED_UNITS_PATH] = "".join(sorted(notes))
        print(texts[UNCONFINED_UNITS_PATH], end="")
    return {path: os.fsencode(text) for path, text in texts.items()}
