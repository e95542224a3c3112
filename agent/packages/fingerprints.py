"""Describe this node's software so that its peers can compare it, but strangers cannot read it.

Version numbers reveal a node's weaknesses, and the status page is public.
"""

import hmac
import re
from collections.abc import Mapping
from pathlib import Path
from typing import Annotated, NamedTuple

from agent.packages.inventory import read_service_packages
from agent.util.files import read_optional_text
from agent.util.paths import Paths

FINGERPRINT_DIGITS = 12


class Fingerprints(NamedTuple):
    """The keyed hashes of a node's software versions, as they appear in status.json."""

    # Only fingerprints that were made with the same cluster key can be compared.
    key: Annotated[str, "key"]
    os_release: Annotated[str, "os"]
    packages: Annotated[Mapping[str, str], "packages"] = {}


def compute_fingerprint(cluster_key: bytes, text: str) -> str:
    """Return a hash of a text that only a holder of the cluster key can compute."""
    digest = hmac.new(cluster_key, f"fingerprint {text}".encode(), "sha256")
    return digest.hexdigest()[:FINGERPRINT_DIGITS]


def read_os_release(paths: Paths) -> str:
    """Return the distribution and its release, such as "debian 13" or "ubuntu 24.04"."""
    text = read_optional_text(Path(paths.root, "etc/os-release")) or ""
    fields = dict(re.findall(r"^(ID|VERSION_ID)=\W*([\w.]+)", text, re.MULTILINE))
    return f"{fields.get('ID', '')} {fields.get('VERSION_ID', '')}"


def read_fingerprints(paths: Paths, cluster_key: bytes) -> Fingerprints:
    """Return the fingerprints of the OS release and of the service's packages. Raises `OSError`."""
    packages = {
        name: compute_fingerprint(cluster_key, f"{name} {package.version}")
        for name, package in read_service_packages(paths).items()
    }
    return Fingerprints(
        key=compute_fingerprint(cluster_key, ""),
        os_release=compute_fingerprint(cluster_key, read_os_release(paths)),
        packages=packages,
    )
