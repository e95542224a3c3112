"""Provides the text of the scripts, templates and systemd units that the agent installs.

The keys are file names, with the prefix `systemd/` for units. In the bundled `loader.py`, this
module is replaced by one that contains the texts as literals.
"""

from pathlib import Path

SOURCE_ROOT = Path(__file__).resolve().parents[2]

# The files are listed by name, so that no stray file in a checkout becomes part of the agent.
AGENT_FILES = (
    "agent/disk/disk.py",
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
    "agent/setup/setup.py",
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
EMBEDDED_FILES = {
    Path(name).name: (SOURCE_ROOT / name).read_text(encoding="utf-8") for name in AGENT_FILES
}
EMBEDDED_FILES |= {name: (SOURCE_ROOT / name).read_text(encoding="utf-8") for name in SYSTEMD_FILES}
