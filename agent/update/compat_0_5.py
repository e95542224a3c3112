"""Take over a node from an agent up to 0.5.0, which kept no manifest and other trial files."""

from pathlib import Path

from agent.util.files import read_optional_text, write_atomic
from agent.util.paths import Paths

UNITS_UNTIL_0_5_0 = """
    active-disk.service active.target bootup.service fence-clock.service fence-clock.timer
    fence.service fence@.service handover.service health.path health.service health.timer
    install.service loader.service loader.timer patch.service rollback.service rollback.timer
    setup.service start-active.service stop-active.service undo.service undo.timer
    apt-daily-upgrade.service.d/bootstrap.conf chrony.service.d/bootstrap.conf
    handover.service.d/period.conf loader.service.d/period.conf loader.timer.d/period.conf
    rollback.timer.d/period.conf undo.timer.d/period.conf
"""
FILES_UNTIL_0_5_0 = """
    /etc/bootstrap/disk.py /etc/bootstrap/health.sh /etc/bootstrap/install.sh
    /etc/bootstrap/patch.sh /etc/bootstrap/setup.sh /etc/bootstrap/stop.sh /etc/bootstrap/undo.sh
    /etc/logrotate.d/bootstrap /etc/needrestart/conf.d/bootstrap.conf
    /etc/systemd/system-generators/bootstrap
"""
SHARED_APACHE_FILES_UNTIL_0_5_0 = """
    /etc/apache2/conf-available/bootstrap.conf
    /etc/systemd/system/apache2.service.d/bootstrap.conf
"""
DEDICATED_APACHE_FILES_UNTIL_0_5_0 = """
    /etc/apache2-bootstrap/apache2.conf /etc/apache2-bootstrap/bootstrap.conf
    /etc/apache2-bootstrap/envvars /etc/bootstrap/guard.sh /etc/bootstrap/port.sh
    /etc/systemd/system/apache2@bootstrap.service.d/bootstrap.conf
    /etc/systemd/system/guard.service /etc/systemd/system/guard.timer
    /etc/systemd/system/port.service
"""
"""Releases up to 0.5.0 installed the files above without a manifest. The lists must not change."""

TRIAL_FILES_UNTIL_0_5_0 = "loader.trial loader.previous.py loader.refused loader.unheard"
"""Only agents up to 0.5.0 wrote these files to /etc/bootstrap, to track the trial of an update."""


def list_files_of_0_5(paths: Paths, *, has_manifest: bool) -> list[str]:
    """Return the files that such an agent has installed without recording them, if one has run."""
    # Any of these files shows that some version of the agent has been installed on this machine.
    was_node = any((paths.config_dir / name).exists() for name in ("installed", "joined", "before"))
    # Only those agents write `legacy_trial`, so it shows that one has run despite a manifest.
    if not was_node or (has_manifest and not paths.legacy_trial.exists()):
        return []
    apache_files = SHARED_APACHE_FILES_UNTIL_0_5_0
    if paths.has_dedicated_apache:
        apache_files = DEDICATED_APACHE_FILES_UNTIL_0_5_0
    units = [f"/etc/systemd/system/{name}" for name in UNITS_UNTIL_0_5_0.split()]
    return units + (FILES_UNTIL_0_5_0 + apache_files).split()


def read_trial_of_0_5(paths: Paths) -> str:
    """Return the ID of the trial that such an agent began when it installed this one, or ""."""
    return read_optional_text(paths.legacy_trial) or ""


def prepare_extension_of_0_5(paths: Paths, trial: str) -> tuple[Path, str]:
    """Return the file that dates such a trial, and the timer that ends it. Raises `OSError`."""
    # After a rollback, this file tells the old agent that the update may be tried again.
    write_atomic(paths.config_dir / "loader.unheard", trial)
    return paths.legacy_trial, "rollback.timer"


def end_trial_of_0_5(paths: Paths) -> None:
    """Delete the files of such a trial, so that it is never rolled back. Raises `OSError`."""
    for name in reversed(TRIAL_FILES_UNTIL_0_5_0.split()):
        (paths.config_dir / name).unlink(missing_ok=True)
