"""Nodes as companies have their servers: what was done to them before they joined a cluster."""

from collections.abc import Sequence
from pathlib import Path

from deploy.lab import PROXY_ADDRESS
from deploy.util.files import ensure_directory, write_atomically

SYMLINK_PREFIX = "-> "
"""What follows this is no text, but where a symbolic link leads."""

UNIT_SYMLINK_PREFIX = f"{SYMLINK_PREFIX}/etc/systemd/system/"

HARDENING_UNIT = """\
[Unit]
Description=What the company's hardening role does at each boot
DefaultDependencies=no
After=local-fs.target
Before=sysinit.target

[Service]
Type=oneshot
RemainAfterExit=yes
ExecStart=/bin/mount -o remount,hidepid=2,gid=4 /proc
ExecStart=/bin/mount -o remount,noexec,nosuid,nodev /tmp

[Install]
WantedBy=sysinit.target
"""

MONITORING_UNIT = """\
[Unit]
Description=What the company's monitoring does all day

[Service]
User=monitoring
ExecStart=/bin/sh -c 'while sleep 60; do systemctl list-units --failed; ps -e; df; done'
StandardOutput=null
Restart=always

[Install]
WantedBy=multi-user.target
"""

CUSTOMIZATIONS: dict[str, dict[str, str]] = {
    "hidepid=2 and /tmp noexec": {
        "etc/systemd/system/hardening.service": HARDENING_UNIT,
        "etc/systemd/system/sysinit.target.wants/hardening.service": UNIT_SYMLINK_PREFIX
        + "hardening.service",
    },
    "umask 027": {
        "etc/profile.d/umask.sh": "umask 027\n",
        "etc/systemd/system/service.d/umask.conf": "[Service]\nUMask=0027\n",
    },
    "German messages and numbers": {
        "etc/locale.conf": "LANG=de_DE.UTF-8\n",
        "etc/default/locale": "LANG=de_DE.UTF-8\n",
    },
    "needrestart restarts services": {
        "etc/needrestart/conf.d/company.conf": "$nrconf{restart} = 'a';\n"
    },
    "an image without machine-id": {
        "etc/machine-id": "uninitialized\n",
        "etc/systemd/system/systemd-firstboot.service": f"{SYMLINK_PREFIX}/dev/null",  # has no console here
    },
    "a proxy as the way out": {
        "etc/systemd/system.conf.d/proxy.conf": "[Manager]\n"
        f"DefaultEnvironment=http_proxy=http://{PROXY_ADDRESS} https_proxy=http://{PROXY_ADDRESS}\n"
    },
    "monitoring": {
        "etc/sysusers.d/monitoring.conf": "u monitoring 1000 - /var/empty\n",
        "etc/systemd/system/monitoring.service": MONITORING_UNIT,
        "etc/systemd/system/multi-user.target.wants/monitoring.service": UNIT_SYMLINK_PREFIX
        + "monitoring.service",
    },
}
"""What somebody did there -> files, path -> text."""

HARDENED, STRICT_UMASK, GERMAN_LOCALE, NEEDRESTART, GOLDEN_IMAGE, PROXIED, MONITORED = (
    CUSTOMIZATIONS
)

HOST_PROFILES = (
    ("Europe/Berlin", HARDENED, GERMAN_LOCALE, NEEDRESTART),
    ("America/New_York", HARDENED, STRICT_UMASK, NEEDRESTART, GOLDEN_IMAGE),
    ("Australia/Lord_Howe", STRICT_UMASK, GERMAN_LOCALE, NEEDRESTART, PROXIED, MONITORED),
)
"""Time zones with summer time, and what was done there. A fourth node is as the first."""


def apply_customizations(root: Path, habits: Sequence[str]) -> None:
    """Write all that into a file system that has not booted yet."""
    time_zone, *others = habits
    files = {"etc/localtime": f"{SYMLINK_PREFIX}/usr/share/zoneinfo/{time_zone}"}
    files |= {"etc/timezone": f"{time_zone}\n"}
    for habit in others:
        files |= CUSTOMIZATIONS[habit]
    for path, text in files.items():
        if text.startswith(SYMLINK_PREFIX):
            ensure_directory((root / path).parent)
            (root / path).unlink(missing_ok=True)
            (root / path).symlink_to(text.removeprefix(SYMLINK_PREFIX))
        else:
            write_atomically(root / path, text.encode())
