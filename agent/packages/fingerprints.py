"""Describe this node's software so that its peers can compare it, but strangers cannot read it.

Version numbers reveal a node's weaknesses, and the status page is public.
"""

import contextlib
import hmac
import re
import time
from collections.abc import Mapping
from pathlib import Path
from typing import Annotated, NamedTuple

from agent.packages.dpkg_database import InstalledPackage, find_file_list
from agent.packages.inventory import read_service_packages
from agent.util.files import read_optional_text
from agent.util.paths import Paths

FINGERPRINT_DIGITS = 12
# Unattended upgrades run once a day, and at a random time within an hour.
UPDATE_SPREAD_SECONDS = 26 * 3600


class Fingerprints(NamedTuple):
    """The keyed hashes of a node's software versions, as they appear in status.json."""

    # Only fingerprints that were made with the same cluster key can be compared.
    key: Annotated[str, "key"]
    os_release: Annotated[str, "os"]
    packages: Annotated[Mapping[str, str], "packages"] = {}
    # One of the packages was installed so recently that other nodes may have yet to follow.
    has_recent_update: Annotated[bool, "recent"] = False


def compute_fingerprint(cluster_key: bytes, text: str) -> str:
    """Return a hash of a text that only a holder of the cluster key can compute."""
    digest = hmac.new(cluster_key, f"fingerprint {text}".encode(), "sha256")
    return digest.hexdigest()[:FINGERPRINT_DIGITS]


def read_os_release(paths: Paths) -> str:
    """Return the distribution and its release, such as "debian 13" or "ubuntu 24.04"."""
    text = read_optional_text(Path(paths.root, "etc/os-release")) or ""
    fields = dict(re.findall(r"^(ID|VERSION_ID)=\W*([\w.]+)", text, re.MULTILINE))
    return f"{fields.get('ID', '')} {fields.get('VERSION_ID', '')}"


def is_recently_installed(paths: Paths, package: InstalledPackage) -> bool:
    """Return whether dpkg has unpacked a package within the time that an update takes to spread."""
    with contextlib.suppress(FileNotFoundError):
        age_seconds = time.time() - find_file_list(paths, package).stat().st_mtime
        return abs(age_seconds) < UPDATE_SPREAD_SECONDS
    return False


def read_fingerprints(paths: Paths, cluster_key: bytes) -> Fingerprints:
    """Return the fingerprints of the OS release and of the service's packages. Raises `OSError`."""
    packages = read_service_packages(paths).values()
    return Fingerprints(
        key=compute_fingerprint(cluster_key, ""),
        os_release=compute_fingerprint(cluster_key, read_os_release(paths)),
        packages={
            package.name: compute_fingerprint(cluster_key, f"{package.name} {package.version}")
            for package in packages
        },
        has_recent_update=any(is_recently_installed(paths, package) for package in packages),
    )
