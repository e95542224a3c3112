"""Build and cache the root file systems of lab nodes, using mmdebstrap and the host's APT sources.

Nodes run the host's distribution release. On Debian they can run any of `DEBIAN_SUITES`.
"""

import hashlib
import platform
import re
import sys
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path
lazy import fcntl

from agent.util.files import read_optional_text
from deploy import CommandError
from deploy.lab import LAB_CACHE_DIR
from deploy.lab.lab_mounts import unmount_and_remove
from deploy.lab.process import read_log_tail, run_checked
from deploy.lab.proxy import COPY_APT_PROXY_HOOK, build_download_environment
from deploy.util.files import ensure_directory

DEBIAN_SUITES = ("bookworm", "trixie")
"""Debian 12 and 13. Each can build the other, and 13 has a newer systemd than Ubuntu 24.04."""

PACKAGES = [
    "systemd",
    "systemd-sysv",
    "dbus",
    "cloud-init",
    "netbase",
    "tzdata",
    "ca-certificates",
    "apache2",
    "haproxy",
    "logrotate",
    "python3",
    "python3-requests",
    "curl",
    "iproute2",
    "iputils-ping",
    "procps",
    "openssh-server",
    "locales",
    "unattended-upgrades",
    "e2fsprogs",  # Cloud images have it, but the minimal system of Debian 13 does not.
    "libpam-systemd",  # It moves whatever `su` starts into a login session, as on a real server.
    "cron",
]
UBUNTU_PACKAGES = ["needrestart"]
"""Azure's images of Ubuntu have these packages too, but its images of Debian do not."""

APT_SOURCE_FILES = (
    Path("/etc/apt/sources.list.d/debian.sources"),
    Path("/etc/apt/sources.list.d/ubuntu.sources"),
    Path("/etc/apt/sources.list"),
)

# Unlike a cloud image, this omits the modules for SSH keys, locales, users, disks, the boot loader
# and DHCP.
CLOUD_CONFIG = """\
datasource_list: [NoCloud]
network: {config: disabled}
cloud_init_modules: [bootcmd, write-files, set-hostname, update-hostname]
cloud_config_modules: [runcmd]
cloud_final_modules: [package-update-upgrade-install, scripts-user, final-message]
"""

# Most of these units need a network that the lab lacks. ssh.socket would compete with
# ssh.service on a node whose first boot enables every unit.
MASKED_UNITS = [
    "dpkg-db-backup.timer",
    "motd-news.timer",
    "systemd-networkd.service",
    "systemd-networkd-wait-online.service",
    "systemd-resolved.service",
    "systemd-timesyncd.service",
    "ssh.socket",
]

# These make units from init scripts, /etc/fstab and /etc/rc.local.
KEPT_GENERATORS = ("sysv", "fstab", "rc-local")

PURGE_HAPROXY_HOOK = """\
set -e
cp "$1/usr/sbin/haproxy" "$1/usr/sbin/haproxy.kept"
chroot "$1" dpkg --purge haproxy
if grep -q ^haproxy: "$1/etc/passwd"; then chroot "$1" userdel haproxy; fi
rm -rf "$1/var/lib/haproxy"
mv "$1/usr/sbin/haproxy.kept" "$1/usr/sbin/haproxy"
"""
"""Keeps only the program, for the load balancer, so that a node installs HAProxy as on Azure."""

ENABLE_SSH_HOOK = """\
set -e
cat > "$1/etc/systemd/system/lab-host-key.service" <<'END'
[Unit]
Description=Generate the SSH host key
ConditionPathExists=!/etc/ssh/ssh_host_ed25519_key
After=sshd-keygen.service
Before=ssh.service

[Service]
Type=oneshot
ExecStart=/usr/bin/ssh-keygen -q -t ed25519 -N "" -f /etc/ssh/ssh_host_ed25519_key
ExecStart=/bin/sync /etc/ssh/ssh_host_ed25519_key

[Install]
WantedBy=ssh.service
END
chroot "$1" systemctl disable ssh.socket
chroot "$1" systemctl enable ssh.service lab-host-key.service
"""
"""Makes sshd run, because packages and setup scripts reload it. It has no account to let in."""

UPGRADE_PACKAGE_DIR = "/var/cache/upgrade"
"""Holds a copy of the installed libc6 with a higher version number, to simulate an upgrade."""

REPACK_LIBC_HOOK = f"""\
set -e
mkdir -p "$1{UPGRADE_PACKAGE_DIR}" && cd "$1{UPGRADE_PACKAGE_DIR}"
APT_CONFIG=$MMDEBSTRAP_APT_CONFIG apt-get download libc6
dpkg-deb --raw-extract libc6_*.deb new
rm libc6_*.deb
sed -i "s/^Version: .*/&+upgrade1/" new/DEBIAN/control
dpkg-deb --root-owner-group -Zgzip -z1 --build new libc6.deb
rm -r new
"""

CUSTOMIZE_HOOKS = (
    f"printf '%s' '{CLOUD_CONFIG}' > \"$1/etc/cloud/cloud.cfg.d/90-lab.cfg\"",
    PURGE_HAPROXY_HOOK,
    ENABLE_SSH_HOOK,
    *(f'ln -sf /dev/null "$1/etc/systemd/system/{unit}"' for unit in MASKED_UNITS),
    # systemd's generators scan disks, which takes much of a daemon-reload's time.
    'mkdir -p "$1/etc/systemd/system-generators"',
    'for generator in "$1"/lib/systemd/system-generators/systemd-*; do'
    ' ln -s /dev/null "$1/etc/systemd/system-generators/$(basename "$generator")"; done',
    *(
        f'rm -f "$1/etc/systemd/system-generators/systemd-{name}-generator"'
        for name in KEPT_GENERATORS
    ),
    # The machine ID is left empty, because "uninitialized" would enable every unit at first boot.
    ': > "$1/etc/machine-id"',
    'rm -f "$1/etc/hostname" "$1/etc/resolv.conf" "$1"/etc/ssh/ssh_host_*',
    'chroot "$1" localedef -i de_DE -f UTF-8 de_DE.UTF-8',
    REPACK_LIBC_HOOK,
)

UPDATE_HOOK = "APT_CONFIG=$MMDEBSTRAP_APT_CONFIG apt-get update --error-on=any || true"
"""Replaces mmdebstrap's own update, which fails even for a repository that no package needs."""

BUILD_TIMEOUT_SECONDS = 3600  # A build takes about a minute on an idle host.
CACHE_RETENTION_SECONDS = 7 * 24 * 3600


def list_packages(suite: str) -> list[str]:
    """Return the packages that a suite's root file system is built from."""
    return PACKAGES if suite in DEBIAN_SUITES else PACKAGES + UBUNTU_PACKAGES


def get_cache_path(suite: str) -> Path:
    """Return the cache directory of a suite's root file system, which may not exist yet.

    The name includes a hash of all build inputs, so that changing one causes a rebuild.
    """
    packages = list_packages(suite)
    recipe = "\0".join(
        [suite, platform.machine(), render_apt_sources(suite), *packages, *CUSTOMIZE_HOOKS]
    )
    return LAB_CACHE_DIR / f"rootfs-{suite}-{hashlib.sha256(recipe.encode()).hexdigest()[:12]}"


def ensure_built(suite: str) -> None:
    """Build the suite's root file system unless it is cached. This takes about a minute."""
    hooks = (f"--customize-hook={hook}" for hook in CUSTOMIZE_HOOKS)
    build_once(
        get_cache_path(suite),
        lambda directory: run_mmdebstrap(suite, directory, "minbase", list_packages(suite), *hooks),
    )


def build_once(target: Path, build_in: Callable[[Path], object]) -> None:
    """Create the cache directory `target` by calling `build_in`, unless it already exists.

    The build runs under a lock in a temporary directory, which is renamed once it is complete.
    Unused entries of the same kind are then removed, except recent ones, which another checkout may
    need.
    """
    ensure_directory(LAB_CACHE_DIR)
    with (LAB_CACHE_DIR / ".lock").open("w", encoding="utf-8") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)  # The holder's build has a timeout, so this wait ends.
        if target.exists():
            return
        directory = LAB_CACHE_DIR / "building"
        unmount_and_remove(directory)
        build_in(directory)
        directory.rename(target)
        name_without_hash = target.name.rpartition("-")[0]
        for entry in LAB_CACHE_DIR.glob(f"{name_without_hash}-*"):
            age_seconds = time.time() - entry.stat().st_ctime
            if age_seconds > CACHE_RETENTION_SECONDS and not is_in_use(entry):
                unmount_and_remove(entry)


def is_in_use(directory: Path) -> bool:
    """Return whether any overlay mount or QEMU command line refers to the cache directory."""
    for file in (*Path("/proc").glob("[0-9]*/mounts"), *Path("/proc").glob("[0-9]*/cmdline")):
        with suppress(OSError):  # The process may have exited.
            if f"={directory}" in file.read_text(encoding="utf-8", errors="replace"):
                return True
    return False


def run_mmdebstrap(
    suite: str, directory: Path, variant: str, packages: Sequence[str], *options: str
) -> None:
    """Build a root file system in `directory` from `packages` and their dependencies.

    Raises `CommandError` with the end of mmdebstrap's log if the build fails.
    """
    log = LAB_CACHE_DIR / "rootfs.log"
    log.unlink(missing_ok=True)
    command = [
        "mmdebstrap",
        "--mode=root",
        f"--variant={variant}",
        f"--logfile={log}",
        '--aptopt=APT::Install-Recommends "false"',
        f"--include={','.join(packages)}",
        f"--setup-hook={COPY_APT_PROXY_HOOK}",
        f"--setup-hook={UPDATE_HOOK}",
        "--skip=update",
        *options,
        suite,
        str(directory),
        "-",  # The APT sources are read from standard input.
    ]
    try:
        run_checked(
            command,
            stdin_text=render_apt_sources(suite),
            timeout_seconds=BUILD_TIMEOUT_SECONDS,
            cgroup="rootfs",
            environment=build_download_environment(),
        )
    except CommandError as error:
        details = read_log_tail(log) or str(error)
        # The errors about missing packages push a failed update out of the log's last lines.
        if (first_error := find_first_error(log)) and first_error not in details:
            details += f"\nThe first error in the log is: {first_error}"
        if "is not signed" in details:
            raise CommandError(
                f"Could not verify the signatures of the {suite} packages. Install the missing"
                " keys with `apt-get install debian-archive-keyring`."
            ) from None
        raise CommandError(
            f"mmdebstrap failed to build the node image {directory}, or timed out after"
            f" {BUILD_TIMEOUT_SECONDS} s. The last lines of {log} are:\n{details}"
        ) from None
    if update_error := find_first_error(log):
        warn_of_failed_update(update_error)


def find_first_error(log: Path) -> str | None:
    """Return the first error message of apt-get or mmdebstrap in a log, or None."""
    match = re.search("^E: (.*)", read_optional_text(log) or "", re.MULTILINE)
    return match[1] if match else None


def warn_of_failed_update(error: str) -> None:
    """Warn that a cached download lacks whatever an unreadable APT repository would have added."""
    print(
        f"warning: the lab does without an APT repository: {error}\nTo get its packages later, run"
        f" `lab down`, and delete {LAB_CACHE_DIR}.",
        file=sys.stderr,
    )


def list_supported_suites() -> tuple[str, ...]:
    """Return the code names of the distribution releases that this host can build for nodes."""
    return DEBIAN_SUITES if get_host_codename() in DEBIAN_SUITES else (get_host_codename(),)


def can_build(suite: str) -> bool:
    """Return whether this host can build a node image of the suite from its APT sources."""
    try:
        render_apt_sources(suite)
    except CommandError:
        return False
    return suite in list_supported_suites()


def get_host_codename() -> str:
    """Return the host's distribution code name, such as `bookworm`, or "" if it is unknown."""
    with suppress(OSError):
        return platform.freedesktop_os_release().get("VERSION_CODENAME", "")
    return ""


def render_apt_sources(suite: str) -> str:
    """Return the host's APT sources, with the host's code name replaced by `suite`."""
    texts = [file.read_text(encoding="utf-8") for file in APT_SOURCE_FILES if file.exists()]
    sources = next((content for content in texts if "deb" in content), "")
    host_codename = get_host_codename()
    if not sources or not host_codename:
        raise CommandError(
            "The lab needs a Debian or Ubuntu host. /etc/os-release must set VERSION_CODENAME,"
            " and one of these files must list APT sources:"
            f" {', '.join(map(str, APT_SOURCE_FILES))}."
        )
    if suite != host_codename and host_codename not in sources:
        raise CommandError(
            f"Cannot build a {suite} node image from this machine's APT sources. The sources must"
            f" use the code name `{host_codename}` instead of an alias such as `stable`."
        )
    return re.sub(rf"\b{host_codename}\b", suite, sources)
