"""Describe this node's software so that its peers can compare it, but strangers cannot read it.

Version numbers reveal a node's weaknesses, and the status page is public.
"""

import contextlib
import hmac
import time
from collections.abc import Mapping
from typing import Annotated, NamedTuple

from agent.packages.dpkg_database import InstalledPackage, find_file_list
from agent.packages.service_packages import read_service_packages
from agent.util.os_release import read_os_release
from agent.util.paths import Paths

KEYED_HASH_DIGITS = 12
# Unattended upgrades run once a day, and at a random time within an hour.
UPDATE_SPREAD_SECONDS = 26 * 3600


class VersionHashes(NamedTuple):
    """The keyed hashes of a node's software versions, as they appear in status.json."""

    # Only hashes that were made with the same cluster key can be compared.
    key_id: Annotated[str, "key"]
    os_release: Annotated[str, "os"]
    packages: Annotated[Mapping[str, str], "packages"] = {}
    # One of the packages was installed so recently that other nodes may have yet to follow.
    has_recent_update: Annotated[bool, "recent"] = False


def hash_version(cluster_key: bytes, version: str) -> str:
    """Return a hash of a version that only a holder of the cluster key can compute."""
    digest = hmac.new(cluster_key, f"version {version}".encode(), "sha256")
    return digest.hexdigest()[:KEYED_HASH_DIGITS]


def compute_version_key_id(cluster_key: bytes) -> str:
    """Return the value that tells which cluster key a node has hashed its versions with."""
    return hash_version(cluster_key, "")


def is_recently_installed(paths: Paths, package: InstalledPackage) -> bool:
    """Return whether a package is so new here that other nodes may not have been updated yet."""
    with contextlib.suppress(FileNotFoundError):
        age_seconds = time.time() - find_file_list(paths, package).stat().st_mtime
        return abs(age_seconds) < UPDATE_SPREAD_SECONDS
    return False


def read_version_hashes(paths: Paths, cluster_key: bytes) -> VersionHashes:
    """Return keyed hashes of the versions of the operating system and of the service's packages.

    Nodes publish the hashes to compare their software without revealing version numbers. Raises
    `OSError`.
    """
    os_release = read_os_release(paths)
    os_version = f"{os_release.get('ID', '')} {os_release.get('VERSION_ID', '')}"
    packages = read_service_packages(paths).values()
    return VersionHashes(
        key_id=compute_version_key_id(cluster_key),
        os_release=hash_version(cluster_key, os_version),
        packages={
            package.name: hash_version(cluster_key, f"{package.name} {package.version}")
            for package in packages
        },
        has_recent_update=any(is_recently_installed(paths, package) for package in packages),
    )
