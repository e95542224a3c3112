"""Packages for the lab's nodes, which have no way out: its web site is their package source.

What `apt-get` downloads here is verified as on any machine; the nodes trust the lab.
"""

import hashlib
import shutil
from collections.abc import Sequence
from pathlib import Path

from deploy import CommandError
from deploy.lab import LAB_CACHE_DIR, WEB_SITE_IP, rootfs
from deploy.lab.cloud_services import LAB_SITE_DIR
from deploy.lab.process import run_checked
from deploy.util.files import ensure_directory, write_atomically

APT_TIMEOUT_SECONDS = 600
REPOSITORY_DIR = LAB_SITE_DIR / "packages"
"""Is there if this lab has packages."""

APT_SOURCE_LINE = f"deb [trusted=yes] http://{WEB_SITE_IP}/packages ./\n"
APT_CONFIG = """\
Dir::Etc::SourceList "/etc/apt/lab.list";
Dir::Etc::SourceParts "/dev/null";
APT::Install-Recommends "true";
"""
"""Of a node's `apt-get`: no other source answers, and it installs as much as on Azure."""


def get_cache_path(suite: str, names: Sequence[str]) -> Path:
    """Where these packages are or will be, for nodes with the root file system of that suite."""
    wanted = "\0".join([rootfs.get_cache_path(suite).name, *sorted(names)])
    return LAB_CACHE_DIR / f"packages-{suite}-{hashlib.sha256(wanted.encode()).hexdigest()[:12]}"


def ensure_downloaded(suite: str, names: Sequence[str]) -> None:
    """Download these packages, and all that they need on such a node, where they are not there."""
    rootfs.build_once(
        get_cache_path(suite, names),
        lambda folder: download_packages(rootfs.get_cache_path(suite), names, folder),
    )


def download_packages(root: Path, names: Sequence[str], folder: Path) -> None:
    """Make `folder` a package source with what these packages bring to `root`. Raises `Refusal`."""
    ensure_directory(folder)
    options = {
        "Dir": root,
        "Dir::State": folder,
        "Dir::State::status": root / "var/lib/dpkg/status",
        "Dir::Cache": folder,
        "Dir::Cache::Archives": folder,
        "APT::Sandbox::User": "root",
        "APT::Install-Recommends": "true",
        "Debug::NoLocking": "true",
    }
    apt = ["apt-get", "--yes", *(f"--option={name}={value}" for name, value in options.items())]
    try:
        run_checked([*apt, "update", "--error-on=any"], timeout_seconds=APT_TIMEOUT_SECONDS)
        run_checked(
            [*apt, "install", "--download-only", "--", *names], timeout_seconds=APT_TIMEOUT_SECONDS
        )
    except CommandError as refusal:
        said = str(refusal).partition("E: ")[2].partition("\n")[0] or str(refusal)
        raise CommandError(f"--package {' '.join(names)}: {said}") from None
    shutil.rmtree(folder / "lists")
    write_atomically(
        folder / "Packages",
        "\n".join(map(build_index_entry, sorted(folder.glob("*.deb")))).encode(),
    )


def build_index_entry(package: Path) -> str:
    """What a package source says of that file. Its name becomes one that needs no escapes."""
    file = package.rename(package.with_name(package.name.replace("%", "-")))
    digest = hashlib.sha256(file.read_bytes()).hexdigest()
    fields = run_checked(["dpkg-deb", "--field", str(file)])
    return f"{fields}Filename: ./{file.name}\nSize: {file.stat().st_size}\nSHA256: {digest}\n"


def prepare_bind_options(suite: str, names: Sequence[str]) -> list[str]:
    """What gives the packages to the web site's container."""
    if not names:
        return []
    ensure_directory(REPOSITORY_DIR)
    return [f"--bind-ro={get_cache_path(suite, names)}:/srv/site/{REPOSITORY_DIR.name}"]


def configure_apt(root: Path) -> None:
    """Let a node with this file system install from the lab alone, if this has packages."""
    if REPOSITORY_DIR.exists():
        write_atomically(root / "etc/apt/lab.list", APT_SOURCE_LINE.encode())
        write_atomically(root / "etc/apt/apt.conf.d/99source", APT_CONFIG.encode())
