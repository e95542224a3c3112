"""Serve Debian packages from the lab's web site, because the nodes have no internet access.

`apt-get` verifies the packages as usual when the host downloads them. The nodes trust the lab's
repository without a signature.
"""

import hashlib
import shutil
from collections.abc import Sequence
from pathlib import Path

from deploy import CommandError
from deploy.lab import LAB_CACHE_DIR, WEB_SITE_IP, rootfs
from deploy.lab.cloud_services import LAB_SITE_DIR
from deploy.lab.process import run_checked
from deploy.lab.proxy import build_download_environment
from deploy.util.files import ensure_directory, write_atomically

APT_TIMEOUT_SECONDS = 600
REPOSITORY_DIR = LAB_SITE_DIR / "packages"
"""Has a link to each set of cached packages that the nodes may install, and an index of all."""
CACHE_MOUNT_POINT = "/srv/cache"
CACHE_BIND_OPTION = f"--bind-ro={LAB_CACHE_DIR}:{CACHE_MOUNT_POINT}"
"""With this option of systemd-nspawn, the web site's container can follow those links."""

APT_SOURCE_LINE = f"deb [trusted=yes] http://{WEB_SITE_IP}/packages ./\n"
APT_CONFIG = """\
Dir::Etc::SourceList "/etc/apt/lab.list";
Dir::Etc::SourceParts "/dev/null";
APT::Install-Recommends "true";
"""
"""Makes a node use only the lab's repository, and install recommended packages as on Azure."""


def get_cache_path(suite: str, names: Sequence[str]) -> Path:
    """Return the cache directory for the named packages of a suite. It may not exist yet."""
    recipe = "\0".join([rootfs.get_cache_path(suite).name, *sorted(names)])
    return LAB_CACHE_DIR / f"packages-{suite}-{hashlib.sha256(recipe.encode()).hexdigest()[:12]}"


def ensure_downloaded(suite: str, names: Sequence[str]) -> None:
    """Download the named packages and their dependencies, unless they are already cached."""
    rootfs.build_once(
        get_cache_path(suite, names),
        lambda directory: download_packages(rootfs.get_cache_path(suite), names, directory),
    )


def download_packages(root: Path, names: Sequence[str], directory: Path) -> None:
    """Build an APT repository in `directory` with the named packages and their dependencies.

    Dependencies that the root file system `root` already has are left out. Raises `CommandError` if
    a download fails.
    """
    ensure_directory(directory)
    options = {
        "Dir": root,
        "Dir::State": directory,
        "Dir::State::status": root / "var/lib/dpkg/status",
        "Dir::Cache": directory,
        "Dir::Cache::Archives": directory,
        "APT::Sandbox::User": "root",
        "APT::Install-Recommends": "true",
        "Debug::NoLocking": "true",
    }
    apt = ["apt-get", "--yes", *(f"--option={name}={value}" for name, value in options.items())]
    # A dead repository matters only if a package is missing afterwards.
    update_error = try_apt_command([*apt, "update", "--error-on=any"])
    if error := try_apt_command([*apt, "install", "--download-only", "--", *names]):
        if update_error:
            error += f" (`apt-get update` has failed too: {update_error})"
        raise CommandError(f"Could not download the packages {', '.join(names)}: {error}")
    if update_error:
        rootfs.warn_of_failed_update(update_error)
    shutil.rmtree(directory / "lists")
    entries = [build_index_entry(package) for package in sorted(directory.glob("*.deb"))]
    write_atomically(directory / "Packages", "\n".join(entries).encode())


def try_apt_command(command: Sequence[str]) -> str | None:
    """Run apt-get, and return its first error message, or None if it has succeeded."""
    environment = build_download_environment()
    try:
        run_checked(command, timeout_seconds=APT_TIMEOUT_SECONDS, environment=environment)
    except CommandError as error:
        # apt-get starts its error lines with "E: ".
        return str(error).partition("E: ")[2].partition("\n")[0] or str(error)
    return None


def build_index_entry(package: Path) -> str:
    """Rename a .deb file so that its URL needs no escaping, and return its APT index entry."""
    file = package.rename(package.with_name(package.name.replace("%", "-")))
    digest = hashlib.sha256(file.read_bytes()).hexdigest()
    fields = run_checked(["dpkg-deb", "--field", str(file)])
    return f"{fields}Filename: ./{file.name}\nSize: {file.stat().st_size}\nSHA256: {digest}\n"


def add_to_repository(suite: str, names: Sequence[str]) -> None:
    """Add downloaded packages to the lab's repository, which is created if it is missing."""
    ensure_directory(REPOSITORY_DIR)
    link = REPOSITORY_DIR / get_cache_path(suite, names).name
    if names and not link.is_symlink():
        link.symlink_to(f"{CACHE_MOUNT_POINT}/{link.name}")
    indexes = []
    for path in sorted(filter(Path.is_symlink, REPOSITORY_DIR.iterdir())):
        index = (LAB_CACHE_DIR / path.name / "Packages").read_text(encoding="utf-8")
        indexes.append(index.replace("\nFilename: ./", f"\nFilename: ./{path.name}/"))
    write_atomically(REPOSITORY_DIR / "Packages", "\n".join(indexes).encode())


def configure_apt(root: Path) -> None:
    """Point APT in the file system `root` at the lab's package repository, if there is one."""
    if REPOSITORY_DIR.exists():
        write_atomically(root / "etc/apt/lab.list", APT_SOURCE_LINE.encode())
        write_atomically(root / "etc/apt/apt.conf.d/99source", APT_CONFIG.encode())
