"""The root file systems that nodes boot: each made once by mmdebstrap, from this machine's sources.

So nodes have this machine's system, or on Debian another one of `SUITES`.
"""

import hashlib
import platform
import re
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path

from deploy import CommandError
from deploy.lab import LAB_CACHE_DIR
from deploy.lab.mounts import unmount_and_remove
from deploy.lab.process import read_log_tail, run_checked
from deploy.util.files import ensure_directory

DEBIAN_SUITES = ("bookworm", "trixie")
"""Debian 12, and 13, whose systemd is newer than that of Ubuntu 24.04: either can make both."""

PACKAGES = [
    *("systemd", "systemd-sysv", "dbus", "cloud-init", "netbase", "tzdata", "ca-certificates"),
    *("apache2", "haproxy", "logrotate", "python3", "python3-requests"),
    *("curl", "iproute2", "iputils-ping", "procps", "openssh-server"),
    *("locales", "needrestart"),
]

APT_SOURCE_FILES = (
    Path("/etc/apt/sources.list.d/debian.sources"),
    Path("/etc/apt/sources.list.d/ubuntu.sources"),
    Path("/etc/apt/sources.list"),
)

# Left out of an image's usual list: SSH keys, locales, users, disks, boot loader, DHCP.
CLOUD_CONFIG = """\
datasource_list: [NoCloud]
network: {config: disabled}
cloud_init_modules: [bootcmd, write-files, set-hostname, update-hostname]
cloud_config_modules: [runcmd]
cloud_final_modules: [package-update-upgrade-install, scripts-user, final-message]
"""

# Nothing that would ask a network that is not there; HAProxy is the load balancer's alone, and ssh
# is for virtual machines, which have a unit of their own for it.
MASKED_UNITS = [
    *("apt-daily.timer", "apt-daily-upgrade.timer", "dpkg-db-backup.timer", "motd-news.timer"),
    *("systemd-networkd.service", "systemd-networkd-wait-online.service"),
    *("systemd-resolved.service", "systemd-timesyncd.service", "haproxy.service"),
    *("ssh.service", "ssh.socket"),
]

UPGRADE_PACKAGE_DIR = "/var/cache/upgrade"
"""Has a libc6 that is the installed one with a higher version, for a night of upgrades."""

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
    *(f'ln -sf /dev/null "$1/etc/systemd/system/{unit}"' for unit in MASKED_UNITS),
    # They look at disks and at init scripts, and would take half of the time of a daemon-reload.
    'mkdir -p "$1/etc/systemd/system-generators"',
    'for generator in "$1"/lib/systemd/system-generators/systemd-*; do'
    ' ln -s /dev/null "$1/etc/systemd/system-generators/$(basename "$generator")"; done',
    # Empty, not "uninitialized": the latter would enable every unit at first boot.
    ': > "$1/etc/machine-id"',
    'rm -f "$1/etc/hostname" "$1/etc/resolv.conf" "$1"/etc/ssh/ssh_host_*',
    'chroot "$1" localedef -i de_DE -f UTF-8 de_DE.UTF-8',
    REPACK_LIBC_HOOK,
)

BUILD_TIMEOUT_SECONDS = 3600  # about a minute, where nothing else is at work
CACHE_RETENTION_SECONDS = 7 * 24 * 3600


def get_cache_path(suite: str) -> Path:
    """Where the root file system of this recipe, this suite and these sources is or will be."""
    recipe = "\0".join(
        [suite, platform.machine(), render_apt_sources(suite), *PACKAGES, *CUSTOMIZE_HOOKS]
    )
    return LAB_CACHE_DIR / f"rootfs-{suite}-{hashlib.sha256(recipe.encode()).hexdigest()[:12]}"


def ensure_built(suite: str) -> None:
    """Build the root file system of that suite where it is not there; about a minute."""
    hooks = (f"--customize-hook={hook}" for hook in CUSTOMIZE_HOOKS)
    build_once(
        get_cache_path(suite),
        lambda folder: run_mmdebstrap(suite, folder, "minbase", PACKAGES, *hooks),
    )


def build_once(whole: Path, build_in: Callable[[Path], object]) -> None:
    """Build a folder if it is missing, one process at a time. Once complete, it is named `whole`.

    Then older ones of its kind are removed, if no lab uses them and no other checkout may.
    """
    import fcntl  # noqa: PLC0415 - the other verbs are for any computer

    ensure_directory(LAB_CACHE_DIR)
    with (LAB_CACHE_DIR / ".lock").open("w", encoding="utf-8") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)  # its owner gives up after BUILD_SECONDS
        if whole.exists():
            return
        folder = LAB_CACHE_DIR / "building"
        unmount_and_remove(folder)
        build_in(folder)
        folder.rename(whole)
        for old in LAB_CACHE_DIR.glob(f"{whole.name.rpartition('-')[0]}-*"):
            if time.time() - old.stat().st_ctime > CACHE_RETENTION_SECONDS and not is_in_use(old):
                unmount_and_remove(old)


def is_in_use(folder: Path) -> bool:
    """Whether a lab has it: below a container's file system, or as a virtual machine's disk."""
    for file in (*Path("/proc").glob("[0-9]*/mounts"), *Path("/proc").glob("[0-9]*/cmdline")):
        with suppress(OSError):  # it has ended meanwhile
            if f"={folder}" in file.read_text(encoding="utf-8", errors="replace"):
                return True
    return False


def run_mmdebstrap(
    suite: str, folder: Path, variant: str, packages: Sequence[str], *options: str
) -> None:
    """Make `folder` of packages of that suite, and of what they depend on.

    Raises `Refusal` with the end of mmdebstrap's log.
    """
    log = LAB_CACHE_DIR / "rootfs.log"
    log.unlink(missing_ok=True)
    command = ["mmdebstrap", "--mode=root", f"--variant={variant}", f"--logfile={log}"]
    command += ['--aptopt=APT::Install-Recommends "false"', f"--include={','.join(packages)}"]
    command += [*options, suite, str(folder), "-"]
    try:
        run_checked(
            command,
            stdin_text=render_apt_sources(suite),
            timeout_seconds=BUILD_TIMEOUT_SECONDS,
            cgroup="rootfs",
        )
    except CommandError as refusal:
        said = read_log_tail(log) or str(refusal)
        if "is not signed" in said:
            raise CommandError(
                f"the packages of {suite} can't be verified: `apt-get install"
                " debian-archive-keyring` brings the keys that are missing."
            ) from None
        raise CommandError(
            f"mmdebstrap could not build {folder} (it has {BUILD_TIMEOUT_SECONDS} s); {log} ends:\n{said}"
        ) from None


def list_supported_suites() -> tuple[str, ...]:
    """Those that this machine can make."""
    return DEBIAN_SUITES if get_host_codename() in DEBIAN_SUITES else (get_host_codename(),)


def get_host_codename() -> str:
    """The code name of this machine's system, e.g. `bookworm` or `noble`; empty without any."""
    with suppress(OSError):
        return platform.freedesktop_os_release().get("VERSION_CODENAME", "")
    return ""


def render_apt_sources(suite: str) -> str:
    """The package sources of this machine, with that suite in the place of its own."""
    texts = [file.read_text(encoding="utf-8") for file in APT_SOURCE_FILES if file.exists()]
    text, own = next((text for text in texts if "deb" in text), ""), get_host_codename()
    if not text or not own:
        raise CommandError(
            f"the lab needs Debian or Ubuntu: VERSION_CODENAME in /etc/os-release, and package"
            f" sources in one of {', '.join(map(str, APT_SOURCE_FILES))}."
        )
    if suite != own and own not in text:
        raise CommandError(
            f"the package sources must say `{own}` for a lab of {suite}, not `stable`."
        )
    return re.sub(rf"\b{own}\b", suite, text)
