"""Installs the service that `[service]` in cluster.toml describes.

A version's stub starts this program in the directory with the files of the version. setup.py
repeats that until it succeeds, so every step may be repeated.
"""

import json
import re
import shlex
import sys
from pathlib import Path

from agent.backup.records import BACKUP_TIMER
from agent.util.files import write_atomic
from agent.util.paths import SHIPPED_UNITS_PATH
from agent.util.programs import ProgramError, run_program
from agent.util.refusal import RefusalError, format_refusal
from agent.version.install.accounts import (
    align_account_ids,
    record_accounts_since_snapshot,
    record_new_accounts,
)
from agent.version.install.apache import free_port_80, restart_apache, restore_apache_on_failure
from agent.version.install.backup_tools import validate_restic
from agent.version.install.confinement import render_confinement_files
from agent.version.install.cron import convert_cron_files
from agent.version.install.cron_daemon import start_cron, validate_cron_users
from agent.version.install.cron_watch import delete_replaced_cron_files
from agent.version.install.data_directories import (
    create_missing_directories,
    has_shared_disk,
    read_ids_on_shared_disk,
    release_unshared_directories,
    share_directories,
)
from agent.version.install.debian_packages import install_packages
from agent.version.install.description import (
    DESCRIPTION_NAME,
    EXIT_EXPLAINED,
    EXIT_TOO_OLD,
    PROBLEM_FILE_NAME,
    REVISION,
    NodeService,
    is_build_path,
)
from agent.version.install.kept_programs import CHECK_LAUNCHER, keep_programs
from agent.version.install.links import install_links, uninstall_links
from agent.version.install.local_directories import create_local_directories
from agent.version.install.nginx import refuse_nginx_on_port_of_apache
from agent.version.install.own_files import (
    delete_staged_files,
    install_files,
    uninstall_all_files_except,
    validate_versioned_paths,
)
from agent.version.install.placeholders import create_placeholder_directories, list_placeholders
from agent.version.install.proven_version import warn_if_proven
from agent.version.install.refuse_unlisted import record_new_places, refuse_unlisted_places
from agent.version.install.renumber import apply_pending_id_changes
from agent.version.install.room import validate_room_for_files
from agent.version.install.setup_state import SetupPaths
from agent.version.install.shipped_units import list_shipped_services
from agent.version.install.sources import (
    Link,
    OperatorFiles,
    delete_working_copies,
    read_operator_files,
)
from agent.version.install.subdirectories import update_subdirectories
from agent.version.install.units import (
    CHECK_PATHS,
    START_GUARD_DROP_IN,
    UNIT_DIR,
    ServiceUnits,
    create_unit_accounts,
    enable_units,
    find_unit_load_error,
    get_drop_in_path,
    load_service_units,
    render_unit_files,
    show_unit_properties,
)

ROOT = Path("/")
PROBLEM_PATH = Path("/etc/bootstrap", PROBLEM_FILE_NAME)
SECOND_APACHE_CONFIG_DIR = Path("/etc/apache2-bootstrap")


def validate_node(service: NodeService) -> None:
    """Raise `RefusalError` if the service needs a shared disk or port 80, and cannot have it."""
    if service.directories and not has_shared_disk():
        message = "`directories` needs a shared disk; add one as docs/disk.md describes"
        raise RefusalError("no_shared_disk", message)
    # The cluster's heartbeats occupy port 80, unless `cluster_port` has given them a second Apache.
    has_second_apache = SECOND_APACHE_CONFIG_DIR.is_dir()
    if service.needs_port_80 and not has_second_apache:
        message = "the cluster was created without `cluster_port`, and needs port 80"
        raise RefusalError("port_80_taken", message)


def refuse_units_of_cluster(service: NodeService) -> None:
    """Raise `RefusalError` if the service lists a unit that must run on all nodes, such as chrony.

    The units of the service run only on the active node. The agent marks the units that the cluster
    itself needs with the drop-in bootstrap.conf.
    """
    # The service may list an alias, such as chronyd, so systemd is asked for the real name.
    cluster_units = [
        name
        for name, unit in zip(service.units, show_unit_properties(service.units), strict=True)
        if Path(UNIT_DIR, f"{unit['Id']}.d/bootstrap.conf").exists()
    ]
    if cluster_units:
        message = f"the cluster needs {cluster_units[0]} on all nodes; remove it from `units`"
        raise RefusalError("unit_of_cluster", message)


def replace_operator_files(root: Path, service: NodeService, contents: OperatorFiles) -> None:
    """Install the operator's files and links in place of those of earlier versions."""
    delete_staged_files(root)
    uninstall_links(root)
    # Obsolete files go first, because a new file or the script may need one of their paths.
    drop_ins = map(get_drop_in_path, service.units)
    uninstall_all_files_except(root, {*contents, *drop_ins, *CHECK_PATHS})
    update_subdirectories(root, service, contents)
    install_files_and_links(root, contents)


def install_files_and_links(root: Path, contents: OperatorFiles) -> None:
    """Install some of the operator's files and links, beside those that the node has."""
    files = {name: file for name, file in contents.items() if not isinstance(file, Link)}
    install_files(root, files)
    install_links(root, {name: link for name, link in contents.items() if isinstance(link, Link)})


def create_service_accounts(units: ServiceUnits) -> None:
    """Create the users and groups that the units run as, and record them as the installer's."""
    with record_new_accounts(ROOT):
        create_unit_accounts(units)


def prepare_for_setup_script(service: NodeService) -> None:
    """Create the accounts and data directories that the operator's setup script may want to use."""
    units = load_service_units(service.units)
    create_service_accounts(units)
    # A new directory belongs to the user of a unit. If no unit is listed, or one cannot be loaded,
    # the script may yet install it, so the directories wait until the script has run.
    if set(service.units) - {BACKUP_TIMER} and find_unit_load_error(units) is None:
        create_missing_directories(service.directories, units, before_setup_script=True)
    align_account_ids(ROOT, service.directories, read_ids_on_shared_disk())


def complete_accounts_and_directories(service: NodeService, units: ServiceUnits) -> None:
    """Create the missing accounts and data directories, with the same UIDs and GIDs on all nodes.

    Raises `RefusalError`, for example if systemd could not load one of the units.
    """
    create_service_accounts(units)
    load_error = find_unit_load_error(units)
    if load_error is None:  # A new directory belongs to the user of a unit.
        create_missing_directories(service.directories, units, before_setup_script=False)
    align_account_ids(ROOT, service.directories, read_ids_on_shared_disk())
    if load_error:
        raise load_error


def run_operator_script(service: NodeService) -> None:
    """Run the operator's setup script without a time limit, and record the users that it adds."""
    name = service.script
    try:
        with record_new_accounts(ROOT):
            # The shell explains why a script cannot be started, and gives that the usual exit code.
            run_program("/bin/sh", "-c", '"./$1"', "sh", name, timeout_seconds=None)
    except ProgramError as error:
        message = f"{name} failed (exit code {error.exit_code})"
        if service.keep_running is not None:
            message += "; with `keep_running`, it runs before the build is installed"
        raise RefusalError("setup_script_failed", message) from None


def validate_check_command(check: str) -> None:
    """Raise `RefusalError` if a shell command begins with a program that the node does not have.

    A check that is a URL, or that begins with shell syntax, does not match the pattern and passes.
    """
    if match := re.match(r"[\w./+-]+(?=\s|$)", check):
        program = match[0]
        lookup = f"command -v {shlex.quote(program)}"
        try:
            run_program("/bin/sh", "-c", lookup, cwd=ROOT, capture_stdout=True)
        except ProgramError:
            message = f"the program {program} does not exist; correct `check`, or add its package"
            raise RefusalError("check_program_missing", message) from None


def configure_service(
    service: NodeService, operator_files: OperatorFiles, placeholders: set[str]
) -> ServiceUnits:
    """Install the operator's files, run the setup script, and set up the shared directories.

    Returns the systemd units of the service. Raises `RefusalError` if the result shows a mistake in
    cluster.toml, such as a unit that does not exist.
    """
    build: OperatorFiles = {}
    if service.script and service.keep_running is not None:
        # A deploy in place does not run the script, so its results must not depend on the build.
        build = {path: file for path, file in operator_files.items() if is_build_path(path)}
    others = {path: file for path, file in operator_files.items() if path not in build}
    replace_operator_files(ROOT, service, others)
    with list_shipped_services(service.units, operator_files):
        if service.script:
            prepare_for_setup_script(service)
            create_placeholder_directories(placeholders, service.directories)
            run_operator_script(service)
    if build:
        update_subdirectories(ROOT, service, operator_files)
        install_files_and_links(ROOT, build)
    validate_versioned_paths(ROOT, operator_files)  # Such as /etc/postgresql/16, if 17 is there.
    units = load_service_units(service.units)
    complete_accounts_and_directories(service, units)
    create_local_directories(service.local_directories, units)
    create_placeholder_directories(placeholders, service.directories)
    validate_check_command(service.check)
    validate_restic(service)
    with warn_if_proven():
        refuse_unlisted_places(ROOT, service)
    restart_apache(service)
    share_directories(service.directories)
    return units


def install_service(service: NodeService) -> None:
    """Install the service's packages and files, and make its units run only on the active node.

    Every step can be repeated after a failure or a power cut. Raises `RefusalError` or `OSError`.
    """
    # First finish any work on Unix users and groups that a power cut has interrupted.
    apply_pending_id_changes(ROOT)
    record_accounts_since_snapshot(ROOT)
    release_unshared_directories(keep=service.directories)
    validate_node(service)
    with warn_if_proven():
        refuse_units_of_cluster(service)
    operator_files = read_operator_files(service)
    placeholders = list_placeholders(operator_files, service.directories)
    for destination in placeholders:
        del operator_files[destination]
    validate_room_for_files(ROOT, operator_files)
    keep_programs(ROOT)
    cron_files = convert_cron_files(operator_files)
    operator_files |= cron_files
    delete_replaced_cron_files(SetupPaths(), cron_files)

    # These drop-ins keep the units from starting on a passive node during the installation.
    start_guards = {get_drop_in_path(unit): START_GUARD_DROP_IN.encode() for unit in service.units}
    install_files(ROOT, start_guards)
    run_program("systemctl", "daemon-reload")

    install_packages(ROOT, [*service.packages, "cron"] if cron_files else service.packages)
    with restore_apache_on_failure(ROOT, operator_files):
        units = configure_service(service, operator_files, placeholders)
    if service.needs_port_80:
        free_port_80()
    else:
        with warn_if_proven():
            refuse_nginx_on_port_of_apache(ROOT, service)

    # The start guards have the same paths as the final drop-ins in `unit_files`. They must stay
    # until the units are enabled, because only then does our systemd generator guard the units.
    unit_files = render_unit_files(units, service, CHECK_LAUNCHER)
    unit_files |= render_confinement_files(service, operator_files)
    install_files(ROOT, unit_files | start_guards)
    enable_units(units, has_check=bool(service.check))
    install_files(ROOT, unit_files)  # This replaces the start guards.
    uninstall_all_files_except(ROOT, {*operator_files, *unit_files, SHIPPED_UNITS_PATH})
    run_program("systemctl", "daemon-reload")
    if cron_files:
        validate_cron_users(cron_files.values())
        start_cron()


def read_service_description() -> NodeService:
    """Return the content of service.json, or exit if it needs a newer installer."""
    description = json.loads(Path(DESCRIPTION_NAME).read_bytes())
    if description["revision"] > REVISION or description.keys() - NodeService._fields:
        sys.exit(EXIT_TOO_OLD)
    return NodeService(**description)


def main() -> None:
    """Install the service, and leave the reason for a failure where the agent publishes it."""
    sys.stdout.reconfigure(line_buffering=True)  # type: ignore[union-attr]
    service = read_service_description()
    try:
        with record_new_places(ROOT, service):
            install_service(service)
    except (RefusalError, OSError) as error:
        if isinstance(error, RefusalError):
            print(format_refusal(error))
        else:
            print(f"The installation has failed: {error}.")
        write_atomic(PROBLEM_PATH, f"{error}\n")
        sys.exit(EXIT_EXPLAINED)  # This exit code tells the agent to read that file.
    finally:
        delete_working_copies(service)
    PROBLEM_PATH.unlink(missing_ok=True)


if __name__ == "__main__":
    main()
