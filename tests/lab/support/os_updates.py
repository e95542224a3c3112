"""Offer newer versions of packages to booted nodes, and follow the steps of `patch`."""

import re
import shutil
import tempfile
import time
from pathlib import Path

from deploy.cluster.settings import load_settings
from deploy.lab import LAB_STATE_DIR
from deploy.lab.lab_record import require_lab
from deploy.lab.node import get_container
from deploy.lab.package_cache import build_index_entry, get_cache_path
from deploy.release.site_releases import load_cached_release
from tests.lab.support.cluster import run_and_check, run_lab

DOES_NOT_START = "ExecStartPre=/bin/false"
SOURCE = "srv/updates"
REPACK_SCRIPT = f"""
set -e
mkdir -p /{SOURCE}
cd /{SOURCE}
for name in $1; do
    mkdir -p new/DEBIAN
    fields='/^Status:/d; s/^Version: .*/&+upgrade1/; /^Conffiles:/,/^[^ ]/{{/^Conffiles:/d; /^ /d}}'
    dpkg-query --status "$name" | sed "$fields" | sed 's/(= [^)]*/&+upgrade1/g' > new/DEBIAN/control
    for kind in preinst postinst prerm postrm triggers shlibs conffiles; do
        file=$(dpkg-query --control-path "$name" "$kind")
        [ -z "$file" ] || cp "$file" "new/DEBIAN/$kind"
    done
    [ -z "$2" ] || printf '%s\\n' '#!/bin/sh' "$2" > new/DEBIAN/postinst
    dpkg-query --listfiles "$name" | grep -vxE '/(lib|lib64|bin|sbin)' | while read -r path; do
        if [ -L "$path" ] || [ -f "$path" ]; then echo "$path"; fi
    done | tar --create --no-recursion --files-from=- 2>/dev/null | tar --extract --directory=new
    chmod -R 755 new/DEBIAN
    dpkg-deb --root-owner-group -Zgzip -z1 --build new "$name.deb"
    rm -r new
done
for deb in *.deb; do
    dpkg-deb --field "$deb"
    echo "Filename: ./$deb"
    echo "Size: $(stat -c %s "$deb")"
    echo "SHA256: $(sha256sum < "$deb" | cut -d ' ' -f 1)"
    echo
done > Packages
"""
"""Rebuilds the installed packages in $1 with a higher version, and with $2 as their postinst."""


def offer_updates(cluster, packages, postinst=""):
    """Give each node a local package source with newer versions of the given packages."""
    cluster.shell("node1", "sh", "-c", REPACK_SCRIPT, "sh", packages, postinst)
    use_package_source(cluster, cluster.get_root("node1") / SOURCE)


def offer_service_update(lab, package, suffix, settings_by_unit):
    """Offer one of the packages of a `ServiceLab` with a suffix to its version.

    For each of the given units, the new version has a drop-in with that setting.
    """
    cache = get_cache_path(lab.suite, load_settings(lab.config, {}).service.packages)
    (original,) = cache.glob(f"{package}_*.deb")
    with tempfile.TemporaryDirectory() as directory:
        tree = Path(directory, "tree")
        run_and_check(["dpkg-deb", "--raw-extract", str(original), str(tree)])
        control = tree / "DEBIAN/control"
        control.write_text(re.sub("(?m)^Version: .*", rf"\g<0>{suffix}", control.read_text()))
        for unit, setting in settings_by_unit.items():
            drop_in = tree / f"usr/lib/systemd/system/{unit}.service.d/update.conf"
            drop_in.parent.mkdir(parents=True)
            drop_in.write_text(f"[Service]\n{setting}\n")
        source = Path(directory, "source")
        source.mkdir()
        run_and_check(["dpkg-deb", "-Znone", "--build", str(tree), str(source / "update.deb")])
        (source / "Packages").write_text(build_index_entry(source / "update.deb"))
        use_package_source(lab, source)


def use_package_source(cluster, directory):
    """Make a copy of a package repository the only source of each node."""
    for name in cluster.nodes:
        root = cluster.get_root(name)
        if root / SOURCE != directory:
            shutil.copytree(directory, root / SOURCE, dirs_exist_ok=True)
        for old in [*root.glob("etc/apt/sources.list*/*"), root / "etc/apt/sources.list"]:
            if old.is_file():
                old.unlink()
        (root / "etc/apt/apt.conf.d/99source").unlink(missing_ok=True)  # This is from --package.
        (root / "etc/apt/sources.list").write_text(f"deb [trusted=yes] file:/{SOURCE} ./\n")


def read_package_version(cluster, name, package):
    """Return a package's version from the node's dpkg database."""
    status = (cluster.get_root(name) / "var/lib/dpkg/status").read_text()
    match = re.search(rf"^Package: {package}\n(?:.+\n)*?Version: (.*)", status, re.MULTILINE)
    return match[1] if match else ""


def read_patch_steps(cluster):
    """Return the step that each node has reached in the latest patch request.

    Also power on any node that has shut down to reboot, as Azure would.
    """
    read_patch_steps = {}
    release = load_cached_release(LAB_STATE_DIR)
    assert release
    for name in cluster.nodes:
        if not get_container(require_lab().get_node(name)).is_running:
            run_lab("on", name)
        path = cluster.get_root(name) / "etc/bootstrap/patched"
        since, step = path.read_text().split()[:2] if path.exists() else ("", "")
        read_patch_steps[name] = (
            step if since == str(release.find_patch_due_time(time.time())) else ""
        )
    return read_patch_steps


def wait_for_patch_steps(cluster, expected):
    """Wait until the nodes are at the `expected` steps, and return all states seen on the way."""
    started_at = time.time()
    seen = [str(read_patch_steps(cluster))]

    def has_arrived():
        current = read_patch_steps(cluster)
        if str(current) != seen[-1]:
            seen.append(str(current))
            updates = [cluster.fetch_status(name).get("updates") for name in cluster.nodes]
            print(
                f"{time.time() - started_at:6.1f} {current} {cluster.get_active_nodes()} {updates}",
                flush=True,
            )
        return current == expected

    cluster.wait_for(f"at {expected}", has_arrived, 900)
    return seen
