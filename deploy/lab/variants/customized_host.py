"""Customize lab nodes like typical company servers, for `lab up --lived-in`."""

from collections.abc import Sequence
from pathlib import Path

from deploy.lab import PROXY_ADDRESS
from deploy.util.files import ensure_directory, write_atomically

SYMLINK_PREFIX = "-> "
"""Marks a value in `CUSTOMIZATIONS` as a symlink target instead of file content."""

UNIT_SYMLINK_PREFIX = f"{SYMLINK_PREFIX}/etc/systemd/system/"

HARDENING_UNIT = """\
[Unit]
Description=Simulated security hardening of /proc and /tmp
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
Description=Simulated monitoring agent

[Service]
User=monitoring
ExecStart=/bin/sh -c 'while sleep 60; do systemctl list-units --failed; ps -e; df; done'
StandardOutput=null
Restart=always

[Install]
WantedBy=multi-user.target
"""

# `lab up` prints these names of the customizations.
HARDENED = "hardened mounts (/proc with hidepid=2 and /tmp with noexec)"
STRICT_UMASK = "umask 027"
GERMAN_LOCALE = "German locale"
NEEDRESTART = "automatic service restarts if needrestart is installed"
GOLDEN_IMAGE = "first boot without /etc/machine-id"
PROXIED = "mandatory outbound HTTP proxy"
MONITORED = "monitoring agent"

CUSTOMIZATIONS: dict[str, dict[str, str]] = {
    HARDENED: {
        "etc/systemd/system/hardening.service": HARDENING_UNIT,
        "etc/systemd/system/sysinit.target.wants/hardening.service": UNIT_SYMLINK_PREFIX
        + "hardening.service",
    },
    STRICT_UMASK: {
        "etc/profile.d/umask.sh": "umask 027\n",
        "etc/systemd/system/service.d/umask.conf": "[Service]\nUMask=0027\n",
    },
    GERMAN_LOCALE: {
        "etc/locale.conf": "LANG=de_DE.UTF-8\n",
        "etc/default/locale": "LANG=de_DE.UTF-8\n",
    },
    NEEDRESTART: {"etc/needrestart/conf.d/company.conf": "$nrconf{restart} = 'a';\n"},
    GOLDEN_IMAGE: {
        "etc/machine-id": "uninitialized\n",
        # systemd-firstboot is masked because it has no console to prompt on.
        "etc/systemd/system/systemd-firstboot.service": f"{SYMLINK_PREFIX}/dev/null",
    },
    PROXIED: {
        "etc/systemd/system.conf.d/proxy.conf": "[Manager]\n"
        f"DefaultEnvironment=http_proxy=http://{PROXY_ADDRESS} https_proxy=http://{PROXY_ADDRESS}\n"
    },
    MONITORED: {
        "etc/sysusers.d/monitoring.conf": "u monitoring 1000 - /var/empty\n",
        "etc/systemd/system/monitoring.service": MONITORING_UNIT,
        "etc/systemd/system/multi-user.target.wants/monitoring.service": UNIT_SYMLINK_PREFIX
        + "monitoring.service",
    },
}
"""The files of each customization, as a mapping from path to content."""

HOST_PROFILES = (
    ("Europe/Berlin", HARDENED, GERMAN_LOCALE, NEEDRESTART),
    ("America/New_York", HARDENED, STRICT_UMASK, NEEDRESTART, GOLDEN_IMAGE),
    ("Australia/Lord_Howe", STRICT_UMASK, GERMAN_LOCALE, NEEDRESTART, PROXIED, MONITORED),
)
"""Each node's time zone (all with daylight saving) and customizations. More nodes repeat them."""


def apply_customizations(root: Path, profile: Sequence[str]) -> None:
    """Write a host profile into the file system `root`, which must not have booted yet.

    A profile is a time zone followed by names from `CUSTOMIZATIONS`.
    """
    time_zone, *names = profile
    files = {"etc/localtime": f"{SYMLINK_PREFIX}/usr/share/zoneinfo/{time_zone}"}
    files["etc/timezone"] = f"{time_zone}\n"
    for name in names:
        files |= CUSTOMIZATIONS[name]
    for path, text in files.items():
        if text.startswith(SYMLINK_PREFIX):
            ensure_directory((root / path).parent)
            (root / path).unlink(missing_ok=True)
            (root / path).symlink_to(text.removeprefix(SYMLINK_PREFIX))
        else:
            write_atomically(root / path, text.encode())
