"""Offer the packages of Debian 13 to the nodes of a lab that has booted Debian 12."""

import shutil
import subprocess

from deploy.lab import package_cache, rootfs

OLD_SUITE = "bookworm"
NEW_SUITE = "trixie"
CACHE_NAMES = ("upgrade", "mariadb-server")


def download_upgrade(directory):
    """Download what `dist-upgrade` installs on a node with MariaDB, and write an index of it."""
    directory.mkdir(exist_ok=True)
    options = {
        "Dir": rootfs.get_cache_path(NEW_SUITE),
        "Dir::State": directory,
        "Dir::State::status": rootfs.get_cache_path(OLD_SUITE) / "var/lib/dpkg/status",
        "Dir::Cache": directory,
        "Dir::Cache::Archives": directory,
        "APT::Sandbox::User": "root",
        "Debug::NoLocking": "true",
    }
    apt = ["apt-get", "-qq", *(f"--option={name}={value}" for name, value in options.items())]
    for step in (["update"], ["dist-upgrade", "--download-only", "mariadb-server"]):
        subprocess.run([*apt, *step], check=True, timeout=package_cache.APT_TIMEOUT_SECONDS)
    shutil.rmtree(directory / "lists")
    entries = map(package_cache.build_index_entry, sorted(directory.glob("*.deb")))
    (directory / "Packages").write_text("\n".join(entries))


def ensure_upgrade_downloaded():
    rootfs.build_once(package_cache.get_cache_path(NEW_SUITE, CACHE_NAMES), download_upgrade)


def offer_new_release():
    """Add the new release to the lab's repository, as if the nodes' sources had been changed."""
    package_cache.add_to_repository(NEW_SUITE, CACHE_NAMES)
