"""Turns a `[backup]` table into packages, units and files of a version, like any other job."""

from dataclasses import replace
from pathlib import PurePath, PurePosixPath

from agent.backup.records import BACKUP_PROGRAM, BACKUP_TIMER, BACKUP_UNIT, TABLE_PATH, BackupTable
from agent.directories.layout import encode_directory_name
from agent.util.files import EXECUTABLE_PREFIXES
from agent.util.json_codec import to_json
from agent.version.install.apache import APACHE_UNIT
from agent.version.install.units import UNIT_DIR
from deploy.cluster.backup import BACKUP_TABLE
from deploy.cluster.ports import HTTP_PORT
from deploy.cluster.service import Service
from deploy.cluster.settings import Settings
from deploy.release.service_files import ServiceFiles
from deploy.release.service_ports import uses_apache
from deploy.util.files import format_json

BACKUP_TOOLS = ("restic", "rclone")
PROGRAM_DIRS = ("/usr/local/sbin", "/usr/local/bin")

# A change to these texts gives every service with backups a new version.
TIMER_TEXT = """\
[Unit]
Description=Schedule of the backups

[Timer]
OnCalendar={schedule}
"""
UNIT_TEXT = """\
[Unit]
Description=Back up the shared directories
After={servers}

[Service]
Type=oneshot
ExecStart=/usr/bin/python3 -IB {program} job
Nice=10
TimeoutStartSec=6h
"""


def get_script_path(directory: str) -> str:
    """Return where the nodes have the script that dumps and loads a directory."""
    return f"/usr/local/lib/active-passive/dumps/{encode_directory_name(PurePosixPath(directory))}"


def add_backup_job(service: Service) -> Service:
    """Return the service with the tools, the timer and the scripts of its backups, if any."""
    if not service.backup:
        return service
    tools = [
        name
        for name in BACKUP_TOOLS
        if not any(f"{directory}/{name}" in service.files for directory in PROGRAM_DIRS)
    ]
    scripts = {get_script_path(path): name for path, name in service.backup.dumps.items()}
    return replace(
        service,
        packages=tuple(dict.fromkeys([*service.packages, *tools])),
        units=tuple(dict.fromkeys([*service.units, BACKUP_TIMER])),
        files={**service.files, **scripts},
    )


def validate_dump_scripts(files: ServiceFiles) -> None:
    """Raise `CommandError` if a node could not run one of the scripts in `dumps`."""
    backup = files.service.backup
    for directory, name in backup.dumps.items() if backup else ():
        script = get_script_path(directory)
        if script not in files.files or not files.contents[files.files[script]].startswith(
            EXECUTABLE_PREFIXES
        ):
            raise files.service.config.make_error(
                f"in [backup], {name} is not a script. Make #!/bin/sh its first line.",
                BACKUP_TABLE,
                name,
            )


def render_backup_files(service: Service, settings: Settings) -> dict[str, bytes]:
    """Return the generated files by their path on the node. Raises `CommandError`."""
    backup = service.backup
    if not backup:
        return {}
    secret = PurePath(backup.secret).name
    if secret not in (PurePath(path).name for path in settings.secrets):
        raise service.config.make_error(
            f"the repository {backup.secret} is not a secret. Add it to `secrets`, above"
            " [service].",
            BACKUP_TABLE,
            backup.secret,
        )
    # On port 80, Apache also serves the heartbeats, so it cannot be one of the units.
    may_list_apache = settings.cluster_port != HTTP_PORT and APACHE_UNIT not in service.units
    if may_list_apache and uses_apache(service):
        raise service.config.make_error(
            'Apache would keep serving your pages during a restore. Add "apache2" to `units`.',
            BACKUP_TABLE,
            backup.secret,
        )
    table = BackupTable(
        secret=f"/etc/credstore/{secret}",
        files=backup.files,
        dumps={directory: get_script_path(directory) for directory in backup.dumps},
        skipped=backup.skipped,
        keep_days=backup.keep_days,
        keep_months=backup.keep_months,
    )
    servers = " ".join(unit for unit in service.units if unit.endswith(".service"))
    texts = {
        TABLE_PATH: format_json(to_json(table)),
        f"{UNIT_DIR}/{BACKUP_TIMER}": TIMER_TEXT.format(schedule=backup.schedule),
        f"{UNIT_DIR}/{BACKUP_UNIT}": UNIT_TEXT.format(servers=servers, program=BACKUP_PROGRAM),
    }
    return {path: text.encode() for path, text in texts.items()}
