"""Installs the service that `[service]` in cluster.toml describes.

The cluster runs this program as the application's setup script, in the directory with the
application's files, and repeats it until it succeeds. So every step may be repeated.
"""

import json
import re
import shlex
import subprocess
import sys
import zipfile
from pathlib import Path

from agent.installer.accounts import align_account_ids, record_new_accounts, update_created_accounts
from agent.installer.apache import free_port_80, restart_apache, restore_apache_on_failure
from agent.installer.description import (
    CHECK_PROGRAM_NAME,
    DESCRIPTION_NAME,
    EXIT_EXPLAINED,
    PROBLEM_FILE_NAME,
    InstallError,
    NodeService,
)
from agent.installer.directories import (
    bind_directories,
    create_missing_directories,
    has_shared_disk,
    read_disk_ids,
)
from agent.installer.files import (
    install_files,
    validate_versioned_paths,
    withdraw_files,
    withdraw_other_files,
)
from agent.installer.packages import install_packages
from agent.installer.renumber import finish_renumbering
from agent.installer.tools import call_tool
from agent.installer.units import (
    CHECK_PATHS,
    GUARD_DROP_IN,
    UNIT_DIR,
    ServiceUnits,
    create_unit_accounts,
    enable_units,
    find_unit_problem,
    get_drop_in_path,
    load_service_units,
    render_unit_files,
    show_unit_properties,
)
from agent.util.files import read_optional_text, write_atomic

ROOT = Path("/")
PROBLEM_PATH = Path("/etc/bootstrap", PROBLEM_FILE_NAME)
LOADER_CONF_PATH = Path("/etc/bootstrap/loader.conf")
# The agent's parser is of no use here, because it would reject the settings of a newer agent.
START_SECONDS_PATTERN = re.compile(r"^start_seconds *= *(\d+)", re.MULTILINE)


def validate_node(service: NodeService) -> None:
    """Raise `InstallError` if the cluster lacks something that only its creation can provide."""
    if service.directories and not has_shared_disk():
        raise InstallError("`directories` needs a shared disk; add one as docs/disk.md describes")
    if service.needs_port_80 and not Path("/etc/apache2-bootstrap").is_dir():
        raise InstallError("the cluster was created without `cluster_port`, and needs port 80")


def refuse_units_of_cluster(service: NodeService) -> None:
    """Raise `InstallError` if `units` lists one that every node must run, such as Apache."""
    # `units` may have an alias, such as chronyd.
    needed = [
        name
        for name, unit in zip(service.units, show_unit_properties(service.units), strict=True)
        if Path(UNIT_DIR, f"{unit['Id']}.d/bootstrap.conf").exists()
    ]
    if needed:
        # The installer of version 0.10.0 has left a start guard on each unit that it refused.
        withdraw_files(ROOT, map(get_drop_in_path, needed))
        call_tool("systemctl", "daemon-reload")
        raise InstallError(f"the cluster needs {needed[0]} on all nodes; remove it from `units`")


def read_operator_files(service: NodeService) -> dict[str, bytes]:
    """Return the content of the operator's files by their paths on the node."""
    contents: dict[str, bytes] = {}
    for directory, name in service.archives.items():
        with zipfile.ZipFile(name) as archive:
            contents |= {f"{directory}/{path}": archive.read(path) for path in archive.namelist()}
    return contents | {path: Path(name).read_bytes() for path, name in service.files.items()}


def prepare_accounts_and_directories(service: NodeService, *, is_final: bool) -> ServiceUnits:
    """Create what the units need, give its owners their IDs, and return the units."""
    units = load_service_units(service.units)
    with record_new_accounts(ROOT):
        create_unit_accounts(units)
    # The service's user is unknown as long as the operator's script may yet install a unit.
    if not find_unit_problem(units) and (service.units or is_final):
        create_missing_directories(service.directories, units, is_final=is_final)
    align_account_ids(ROOT, service.directories, read_disk_ids())
    return units


def run_operator_script(name: str) -> None:
    """Run the first file of the `setup` setting. Like any setup script, it has no time limit."""
    with record_new_accounts(ROOT):
        exit_code = subprocess.call(["/bin/sh", "-c", '"./$1"', "sh", name])
    if exit_code:
        raise InstallError(f"{name} failed (exit code {exit_code})")


def validate_check_command(check: str) -> None:
    """Raise `InstallError` if the check begins with the name of a program that the node lacks."""
    if match := re.match(r"[\w./+-]+(?=\s|$)", check):
        try:
            call_tool("/bin/sh", "-c", f"cd / && command -v {shlex.quote(match[0])}")
        except InstallError:
            raise InstallError(
                f"the program {match[0]} does not exist; correct `check`, or add its package"
            ) from None


def install_service(service: NodeService) -> None:
    """Install the service. Raises `InstallError`, `OSError` or `subprocess.TimeoutExpired`."""
    finish_renumbering(ROOT)
    # After a power cut, the record would otherwise take in whatever accounts appear from now on.
    update_created_accounts(ROOT, keep_watching=False)
    validate_node(service)
    refuse_units_of_cluster(service)
    guards = {get_drop_in_path(unit): GUARD_DROP_IN.encode() for unit in service.units}
    install_files(ROOT, guards)
    call_tool("systemctl", "daemon-reload")
    operator_files = read_operator_files(service)
    install_packages(ROOT, service.packages)
    with restore_apache_on_failure(ROOT, operator_files):
        # A new file, or the script, may need a path that an earlier version had in `files`.
        withdraw_other_files(ROOT, {*operator_files, *guards, *CHECK_PATHS})
        install_files(ROOT, operator_files)
        if service.script:
            prepare_accounts_and_directories(service, is_final=False)
            run_operator_script(service.script)
        validate_versioned_paths(ROOT, operator_files)
        units = prepare_accounts_and_directories(service, is_final=True)
        if problem := find_unit_problem(units):
            raise InstallError(problem)
        validate_check_command(service.check)
        restart_apache(service)
        bind_directories(service.directories)
    # Nothing is refused from here on.
    if service.needs_port_80:
        free_port_80()
    unit_files = render_unit_files(units, service, Path(CHECK_PROGRAM_NAME).read_bytes())
    # The guards stay in the drop-ins until the units are enabled, and generator.sh takes over.
    install_files(ROOT, unit_files | guards)
    enable_units(units, has_check=bool(service.check))
    install_files(ROOT, unit_files)
    withdraw_other_files(ROOT, {*operator_files, *unit_files})
    call_tool("systemctl", "daemon-reload")


def read_service_description() -> NodeService:
    """Return the content of service.json, with the `start_seconds` that applies to the check.

    A cluster keeps that setting if a later cluster.toml leaves it out. And a node may get a new
    value only after this installation. So the larger of the two values counts.
    """
    service = NodeService(**json.loads(Path(DESCRIPTION_NAME).read_bytes()))
    match = START_SECONDS_PATTERN.search(read_optional_text(LOADER_CONF_PATH) or "")
    node_seconds = int(match[1]) if match else 0
    return service._replace(start_seconds=max(service.start_seconds, node_seconds))


def main() -> None:
    """Install the service, and leave the reason for a failure where the agent publishes it."""
    sys.stdout.reconfigure(line_buffering=True)  # type: ignore[union-attr]
    service = read_service_description()
    try:
        install_service(service)
    except (InstallError, OSError, subprocess.TimeoutExpired) as error:
        print(f"The installation has failed: {error}.")
        write_atomic(PROBLEM_PATH, f"{error}\n")
        sys.exit(EXIT_EXPLAINED)
    PROBLEM_PATH.unlink(missing_ok=True)


if __name__ == "__main__":
    main()
