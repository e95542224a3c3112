"""Lists the base of a version, which is all that a deploy in place cannot change.

Such a deploy exchanges the build and the operator's own services, and does not run the installer.
So the base also has whatever the installer derives from those, and whatever a kept unit runs.

The base only names its secrets. A VM's custom data has the checksum of this list, and is written
without their values.
"""

import re
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping
from hashlib import sha256
from pathlib import Path
from typing import Any

from agent.data.listed_places import EVERYWHERE
from agent.version.install.description import NodeService, is_build_path
from agent.version.install.units import is_own_service_file
from deploy.release.base_units import VersionUnits
from deploy.release.service_files import ServiceFiles
from deploy.release.version_encryption import VERSION_FILE_NAME
from deploy.review.project.unit_syntax import join_unit_lines
from deploy.util.files import format_json

ORDINARY_LINE_PATTERN = re.compile(
    r"(Description|Environment\w*|Exec(Start|Stop|Reload)\w*|LoadCredential|WorkingDirectory"
    r"|Limit\w+|Memory\w+|Timeout\w+|Restart\w*)\s*="
)
ANY_SECRET_PATTERN = re.compile(
    rb"""(?m)/etc/credstore(/?["']?[ \t]*$|/[\w.@+"'-]*[*?$%{])|ImportCredential\s*=.*[*?[]"""
)
"""Matches the whole directory of the secrets, or a name with a wildcard or a variable."""
VERSION_FILE_PATTERN = re.compile(rf"(?<![\w${{-]){VERSION_FILE_NAME}(?![\w=])".encode())
FIELDS_OF_BUILD = ("files", "archives", "parts", "build_id")
FIELD_LABELS = {
    "revision": "the installer of active-passive",
    "script": "`setup`",
    "uses_apache": "the use of Apache",
    "needs_port_80": "the use of port 80",
}
SECRET_NAMES_LABEL = "`secrets`"  # noqa: S105


def label_settings(table: Mapping[str, Any]) -> dict[str, Any]:
    """Return the base's values in a service.json, by the names that the operator knows."""
    return {
        FIELD_LABELS.get(key, f"`{key}`"): value
        for key, value in table.items()
        if key not in FIELDS_OF_BUILD
    }


def omit_ordinary_lines(unit: bytes) -> bytes:
    """Return the lines of a unit from which the installer derives accounts, links and the like."""
    lines = filter(None, map(str.strip, join_unit_lines(unit).split("\n")))
    return "\n".join(line for line in lines if not ORDINARY_LINE_PATTERN.match(line)).encode()


def find_named_secrets(content: bytes, names: Collection[str]) -> set[str]:
    """Return those of the secrets that a file may use."""
    if ANY_SECRET_PATTERN.search(content):
        return set(names)
    patterns = {name: rb"(?<!\w)%s(?![\w-])" % re.escape(name.encode()) for name in names}
    return {name for name in names if re.search(patterns[name], content)}


def label_setup_files(setup_files: Mapping[str, bytes]) -> Iterator[tuple[str, bytes]]:
    """Yield the setup files, but VERSION only if the script may read it."""
    others = {name: file for name, file in setup_files.items() if name != VERSION_FILE_NAME}
    is_version_read = any(map(VERSION_FILE_PATTERN.search, others.values()))
    yield from (setup_files if is_version_read else others).items()


def list_base_files(files: ServiceFiles, units: VersionUnits) -> Iterator[tuple[str, str]]:
    """Yield the label and the path of each file that is not part of the exchangeable build."""
    for source in files.sources:
        for path in source.files:
            if path in source.placeholders or not is_build_path(path):
                yield source.destination, path
            elif unit := units.find_kept_user(path):
                yield f"{source.destination} (which {unit} runs)", path


def list_filled_places(places: Iterable[str], paths: Collection[str]) -> list[str]:
    """Return the `local_directories` that have files of the version, and so belong to root."""
    return [
        place
        for place in places
        if place != EVERYWHERE and any(path.startswith(f"{place}/") for path in paths)
    ]


def format_version_base(
    service: NodeService,
    files: ServiceFiles,
    setup_files: Mapping[str, bytes],
    secret_paths: Iterable[str],
) -> bytes:
    """Return the content of service-base.json. Its digests have names for the operator."""
    secret_names = sorted(Path(path).name for path in secret_paths)
    units = VersionUnits(service, files, setup_files)
    values = label_settings(service._asdict()) | {
        SECRET_NAMES_LABEL: secret_names,
        "the files in `local_directories`": list_filled_places(
            service.local_directories, files.node_files
        ),
    }
    values |= {f"the confinement of {name}": facts for name, facts in units.list_confinements()}
    digests: defaultdict[str, Any] = defaultdict(sha256)
    for label, value in values.items():
        digests[label].update(format_json(value).encode())
    used_secrets: set[str] = set()
    for name, content in label_setup_files(setup_files):
        digests[name].update(content)
        used_secrets |= find_named_secrets(content, secret_names)
    for label, path in list_base_files(files, units):
        content = files.read_node_file(path)
        if not units.is_file_of_restarted_unit(path):
            used_secrets |= find_named_secrets(content, secret_names)
        elif is_own_service_file(path):
            content = omit_ordinary_lines(content)
        digests[label].update(f"{path}\0".encode() + sha256(content).digest())
    base = {
        "digests": {label: digests[label].hexdigest() for label in sorted(digests)},
        "secrets": sorted(used_secrets),
    }
    return format_json(base).encode()
