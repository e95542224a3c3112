"""Provides the text of the scripts, templates and systemd units that the agent installs.

The keys are file names, with the prefix `systemd/` for units. On a node, the texts come from the
packed program, and elsewhere from the checkout.
"""

import functools
import importlib
from pathlib import Path

NODE_PROGRAMS = {
    "backup.py": "agent/backup/program.py",
    "disk.py": "agent/disk/disk.py",
    "setup.py": "agent/version/install/setup.py",
    "service-installer.py": "agent/version/install/installer.py",
    "service-check.py": "agent/version/install/service_check.py",
}
"""The entry module of each program that the agent packs and installs in /etc/bootstrap."""

# The files are listed by name, so that no stray file in a checkout becomes part of the agent.
AGENT_FILES = (
    "agent/scripts/download.py",
    "agent/scripts/dpkg_hook.sh",
    "agent/scripts/envvars.sh",
    "agent/scripts/generator.sh",
    "agent/scripts/guard.sh",
    "agent/scripts/health.sh",
    "agent/scripts/install.sh",
    "agent/scripts/pam.sh",
    "agent/scripts/patch.sh",
    "agent/scripts/port.py",
    "agent/scripts/rollback.sh",
    "agent/scripts/stop.sh",
    "agent/scripts/undo.sh",
    "agent/templates/apache.conf",
    "agent/templates/apt.conf",
    "agent/templates/dpkg.conf",
    "agent/templates/index.html",
    "agent/templates/logrotate.conf",
    "agent/templates/needrestart.conf",
    "agent/templates/pam.conf",
    "agent/templates/pam.env",
    "agent/templates/web-server.conf",
)
SYSTEMD_FILES = (
    "systemd/active-disk.service",
    "systemd/active.target",
    "systemd/apache2-dedicated.conf",
    "systemd/apache2.conf",
    "systemd/apt-daily-upgrade.conf",
    "systemd/bootup.service",
    "systemd/chrony.conf",
    "systemd/cluster-switch.service",
    "systemd/disk-task@.service",
    "systemd/fence-clock.service",
    "systemd/fence-clock.timer",
    "systemd/forget-stop@.service",
    "systemd/guard.service",
    "systemd/guard.timer",
    "systemd/handover.service",
    "systemd/health.path",
    "systemd/health.service",
    "systemd/health.timer",
    "systemd/install.service",
    "systemd/loader.service",
    "systemd/loader.timer",
    "systemd/local-copies.service",
    "systemd/pam-rule.service",
    "systemd/patch.service",
    "systemd/port.service",
    "systemd/rollback.service",
    "systemd/setup.service",
    "systemd/started@.target",
    "systemd/stop-active.service",
    "systemd/undo.countdown.service",
    "systemd/undo.service",
    "systemd/undo.timer",
    "systemd/wanted@.target",
)
PACKED_SOURCES: dict[str, str] = getattr(globals().get("__loader__"), "files", {})
"""The files of the packed program that contains this module. In a checkout, there are none."""


@functools.cache
def find_own_checkout() -> Path:
    """Return the checkout that contains this module."""
    return Path(__file__).resolve().parents[2]


def get_source_path(path: str, checkout: Path | None) -> Path:
    """Return where a file is in a checkout, by default in the one that contains this module."""
    return (checkout or find_own_checkout()) / path


def has_source(path: str, checkout: Path | None = None) -> bool:
    """Return whether the project has a file, such as "agent/loader.py"."""
    return path in PACKED_SOURCES if PACKED_SOURCES else get_source_path(path, checkout).is_file()


def read_source(path: str, checkout: Path | None = None) -> str:
    """Return the text of one of the project's files."""
    if PACKED_SOURCES:
        return PACKED_SOURCES[path]
    return get_source_path(path, checkout).read_text(encoding="utf-8")


def import_packed_modules() -> None:
    """Import every module of the packed program, including those of the node's other programs."""
    for path in PACKED_SOURCES:
        if path.endswith(".py") and path not in AGENT_FILES:
            stem = path.removesuffix(".py").removesuffix("/__init__")
            importlib.import_module(stem.replace("/", "."))


EMBEDDED_FILES = {Path(path).name: read_source(path) for path in AGENT_FILES}
EMBEDDED_FILES |= {path: read_source(path) for path in SYSTEMD_FILES}
