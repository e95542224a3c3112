"""The node program that fingerprints a node's accounts, certificates and service configuration.

Neither the content of a file nor a password hash leaves the node. A fingerprint is an HMAC, whose
key is used for one comparison only. It cannot confirm a guessed password, because the salt stays on
the node.
"""

import contextlib
import hmac
import json
import os
import re
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path

from agent.data.mount_table import read_mount_table
from agent.service.records import linked_units
from agent.util.paths import Paths

PATHS = Paths()
ROOT = Path(PATHS.root)
QUERY_TIMEOUT_SECONDS = 30
MAX_FILE_BYTES = 1 << 20
MAX_JOURNAL_ENTRIES = 10_000
FIRST_LOGIN_ID = 1000
DAY_SECONDS = 86400
IGNORED_NAME_PATTERN = re.compile(
    r"bootstrap(\.conf)?|.*(~|\.(bak|old|orig|save|sw[op]|lock|pid|tmp|dpkg-\w+|ucf-\w+))"
)
"""Matches the agent's own files, and the backups and locks of editors, dpkg and servers."""
TLS_DIRECTORIES = {"/etc/ssl", "/etc/letsencrypt"}
GENERATED_PATH_PATTERN = re.compile(
    r"""/etc/ssl/certs/(ca-certificates\.crt | java | [0-9a-f]{8}\.r?\d+)
    | /etc/ssl/\w+/ssl-cert-snakeoil\.\w+
    | /etc/letsencrypt/(accounts | archive | csr | keys)""",
    re.VERBOSE,
)
"""Matches CA bundles, hash links, Debian's self-signed pair, and certbot's own records."""
DISTRIBUTION_CA_DIR = "/usr/share/ca-certificates"
CERTIFICATE_SUFFIXES = (".cer", ".crt", ".der", ".jks", ".key", ".p12", ".pem", ".pfx")
COMMENT_PATTERN = re.compile(rb"^[ \t]*(#.*)?(\n|\Z)", re.MULTILINE)
PASSWORD_CHANGE_PATTERN = r"^pam_unix\(\S+:chauthtok\): password changed for (\S+)$"  # noqa: S105

Setting = tuple[str, bytes, list[float]]
"""The name of a file or of a part of an account, its value, and the times at which it changed."""
Fingerprints = dict[str, tuple[str, list[float]]]
"""The fingerprint of each setting and the times at which it changed, by the setting's name."""


def read_start(path: Path) -> bytes:
    """Return the beginning of a file, or nothing if the file does not exist."""
    try:
        with path.open("rb") as file:
            return file.read(MAX_FILE_BYTES)
    except FileNotFoundError:
        return b""


def read_table(path: Path, width: int) -> list[list[str]]:
    """Return the fields of each complete line in a file such as /etc/passwd."""
    lines = read_start(path).decode(errors="replace").split("\n")[:-1]
    return [line.split(":") for line in lines if line.count(":") == width - 1]


def run_query(*argv: str) -> list[str]:
    """Return the lines that a program prints. Its exit code may only mean that nothing matches."""
    result = subprocess.run(argv, capture_output=True, timeout=QUERY_TIMEOUT_SECONDS, check=False)
    return result.stdout.decode(errors="replace").splitlines()


def find_installation_time() -> float:
    """Return when the node last finished installing the service, or else the agent."""
    for flag in ("setup.done", "installed"):
        with contextlib.suppress(FileNotFoundError):
            return (PATHS.config_dir / flag).stat().st_mtime
    return time.time()


def find_owners(*patterns: str) -> dict[str, set[str]]:
    """Return the packages that own each path that matches one of the shell patterns."""
    owners = {}
    for line in run_query("dpkg-query", "--search", "--", *patterns):
        packages, _, path = line.partition(": ")
        owners[path] = {package.partition(":")[0] for package in packages.split(", ")}
    return owners


def list_service_packages() -> set[str]:
    """Return the service's `packages`, the packages that ship its units, and Apache."""
    description = json.loads(read_start(PATHS.config_dir / "setup/service.json") or "{}")
    patterns = ["*/systemd/system/" + re.sub(r"@.*\.", "@.", name) for name in linked_units(PATHS)]
    unit_owners = find_owners(*patterns).values() if patterns else ()
    return {"apache2", *description.get("packages", ())}.union(*unit_owners)


def find_configuration() -> tuple[set[str], dict[str, str]]:
    """Return the service's paths in /etc, and the versions of the packages that use those paths.

    Packages with the same source count as one, as nginx and nginx-common do. A directory that the
    base system uses too, such as /etc/default, is left out, but the service's files in it are not.
    """
    line_format = "--showformat=${Package}:${source:Package}:${Priority}:${Version}\n"
    rows = [line.split(":", 3) for line in run_query("dpkg-query", "--show", line_format)]
    named = list_service_packages()
    sources = {source for package, source, _, _ in rows if package in named}
    related = {package for package, source, _, _ in rows if source in sources}
    base = {package for package, _, priority, _ in rows if priority in ("required", "important")}
    owners = find_owners("/etc/*")
    # dpkg does not know a directory that a package's script creates, such as /etc/rabbitmq.
    for package in named:
        owners.setdefault(f"/etc/{package.partition('-')[0]}", {package})
    paths = {path for path in owners if owners[path] & related and not owners[path] & base}
    users = named.union(*(owners[path] for path in paths))
    return paths, {package: version for package, _, _, version in rows if package in users}


def list_mount_points() -> list[str]:
    """Return the mount points below /etc, which include the directories on the shared disk."""
    return [mount.target for mount in read_mount_table(ROOT) if mount.target.startswith("/etc/")]


def is_mounted(path: Path, mount_points: list[str]) -> bool:
    """Return whether a path is at or below one of the mount points."""
    return any(path.is_relative_to(ROOT / mount_point[1:]) for mount_point in mount_points)


def iter_paths(names: set[str], mount_points: list[str]) -> Iterator[tuple[str, Path]]:
    """Yield the files and symbolic links at and below the named paths, each with its name.

    Mount points are not crossed, and generated files are left out.
    """
    pending = sorted(names)
    while pending:
        name = pending.pop()
        path = ROOT / name.lstrip("/")
        is_ignored = IGNORED_NAME_PATTERN.fullmatch(path.name)
        if is_ignored or GENERATED_PATH_PATTERN.fullmatch(name) or is_mounted(path, mount_points):
            continue
        with contextlib.suppress(FileNotFoundError):
            if path.is_symlink():
                if not path.readlink().is_relative_to(DISTRIBUTION_CA_DIR):
                    yield name, path
            elif path.is_dir():
                pending += {f"{name}/{child.name}" for child in path.iterdir()} - names
            elif path.is_file():
                yield name, path


def iter_files(paths: set[str], mount_points: list[str], nodes: list[str]) -> Iterator[Setting]:
    """Yield the files and symbolic links at and below the paths.

    Comments are dropped, because they vary with the version of the package that wrote a file. The
    nodes' names are dropped, because packages such as Postfix write the host name into their files.
    """
    node_pattern = b"|".join(re.escape(node.encode()) for node in sorted(nodes, reverse=True))
    for name, path in iter_paths(paths, mount_points):
        with contextlib.suppress(FileNotFoundError):
            if path.is_symlink():
                yield name, os.fsencode(path.readlink()), [path.lstat().st_mtime]
            else:
                content = re.sub(node_pattern, b"", COMMENT_PATTERN.sub(b"", read_start(path)))
                yield name, content, [path.stat().st_mtime]


def iter_certificates(paths: set[str], mount_points: list[str]) -> Iterator[Setting]:
    """Yield the certificates and keys at and below the paths.

    certbot's links have the same targets for different certificates, so a link within /etc is
    followed. Of a link to a generated file, or out of the node's own /etc, only the target's path
    counts.
    """
    for name, path in iter_paths(paths, mount_points):
        target = Path(os.path.realpath(path))
        is_comparable = (
            target.is_relative_to(ROOT / "etc")
            and not GENERATED_PATH_PATTERN.fullmatch(f"/{target.relative_to(ROOT)}")
            and not is_mounted(target, mount_points)
        )
        with contextlib.suppress(FileNotFoundError):
            changed_at = path.lstat().st_mtime
            if is_comparable and target.is_file():
                value = read_start(target)
                changed_at = max(changed_at, target.stat().st_mtime)
            else:
                value = os.fsencode(path.readlink()) if path.is_symlink() else b""
            if name.endswith(CERTIFICATE_SUFFIXES) or value.startswith(b"-----BEGIN "):
                yield name, value, [changed_at]


def find_password_changes() -> dict[str, list[float]]:
    """Return the times at which PAM has logged a new password, by account and oldest first."""
    changes: dict[str, list[float]] = {}
    options = ("--output=json", "--output-fields=MESSAGE", f"--lines={MAX_JOURNAL_ENTRIES}")
    matches = ("SYSLOG_IDENTIFIER=chpasswd", "SYSLOG_IDENTIFIER=passwd")
    for line in run_query("journalctl", "--quiet", *options, *matches):
        entry = json.loads(line)
        if match := re.search(PASSWORD_CHANGE_PATTERN, str(entry.get("MESSAGE"))):
            changes.setdefault(match[1], []).append(int(entry["__REALTIME_TIMESTAMP"]) / 1e6)
    return changes


def iter_accounts() -> Iterator[Setting]:
    """Yield the accounts, passwords, groups and memberships, without the numeric IDs.

    The system accounts that packages create are left out, because a newer image may have more.
    """
    scripts = [*ROOT.glob("var/lib/dpkg/info/*.p*inst"), *ROOT.glob("usr/lib/sysusers.d/*.conf")]
    script_words = {word for path in scripts for word in re.findall(rb"\w[\w-]*", read_start(path))}

    def is_from_package(name: str, number: str) -> bool:
        return number.isdecimal() and int(number) < FIRST_LOGIN_ID and name.encode() in script_words

    users = read_table(ROOT / "etc/passwd", 7)
    groups = read_table(ROOT / "etc/group", 4)
    shadow = {row[0]: row for row in read_table(ROOT / "etc/shadow", 9)}
    group_names = {gid: group for group, _, gid, _ in groups}
    changes = [max((ROOT / "etc" / name).stat().st_mtime for name in ("passwd", "group", "shadow"))]
    password_changes = find_password_changes()
    for user, _, uid, gid, _, home, shell in users:
        if user not in shadow:
            continue
        _, password, day, *_, expiry, _ = shadow[user]
        if not is_from_package(user, uid):
            is_locked = password.startswith("!$")
            account = (group_names.get(gid), home, shell, expiry, is_locked)
            yield f"the account {user}", ascii(account).encode(), changes
        if password_hash := password.lstrip("!*"):
            # /etc/shadow has only the day of the last change, but outlasts the journal.
            days = [float(day) * DAY_SECONDS] if day.isdecimal() else []
            times = password_changes.get(user, days)
            yield f"the password of {user}", password_hash.encode(), times
    for group, _, gid, members in groups:
        if group not in shadow and not is_from_package(group, gid):
            yield f"the group {group}", b"", changes
        for member in filter(None, members.split(",")):
            yield f"the membership of {member} in the group {group}", b"", changes


def read_fingerprints(
    key: str, nodes: list[str]
) -> tuple[float, dict[str, str], list[str], Fingerprints, Fingerprints]:
    """Return the fields of `local_changes.EtcSnapshot`, given the names of the cluster's nodes."""

    def compute_fingerprint(value: bytes) -> str:
        return hmac.new(key.encode(), value, "sha256").hexdigest()[:16]

    paths, versions = find_configuration()
    mount_points = list_mount_points()
    certificates = {
        name: (compute_fingerprint(value), changes)
        for name, value, changes in iter_certificates(paths | TLS_DIRECTORIES, mount_points)
    }
    settings = {
        name: (compute_fingerprint(value), changes)
        for name, value, changes in (*iter_accounts(), *iter_files(paths, mount_points, nodes))
        if name not in certificates
    }
    return find_installation_time(), versions, mount_points, certificates, settings
