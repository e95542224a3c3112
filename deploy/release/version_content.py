"""Assembles the files that make up one version of the operator's service.

A node downloads these files into one directory, and runs the first of them. There are four kinds:

- The files of the setting `setup`, of which the first is the operator's setup script.
- With a `[service]` table, two generated files: the table as JSON, and a stub that runs first. It
  starts the agent's installer, which calls the setup script. With `keep_running`, a third file
  lists the version's base.
- With that table, also the unit files and the `files` that it names. A large file travels in parts.
- With the setting `secrets`, a list of their names. The secrets themselves are in the release.
"""

import json
from collections.abc import Callable, Mapping
from hashlib import sha256
from pathlib import Path

from agent.config.installed_secrets import SECRET_NAMES_FILE
from agent.version.install.apache import APACHE_UNIT
from agent.version.install.description import (
    BASE_NAME,
    CHECK_PROGRAM_NAME,
    DESCRIPTION_NAME,
    INSTALLER_NAME,
    REVISION,
    NodeService,
)
from deploy import CommandError
from deploy.cluster.ports import HTTP_PORT
from deploy.cluster.secret_files import add_secret_names, read_present_secrets
from deploy.cluster.service import SERVICE_TABLE, Service
from deploy.cluster.settings import Settings
from deploy.cluster.setup_files import SetupFiles, format_checksums, read_setup_files
from deploy.release.backup_job import add_backup_job, render_backup_files, validate_dump_scripts
from deploy.release.parts import cut_into_parts
from deploy.release.service_files import ServiceFiles
from deploy.release.service_ports import choose_service_check, needs_port_80, uses_apache
from deploy.release.version_base import format_version_base
from deploy.release.version_encryption import VERSION_FILE_NAME
from deploy.review.project.configuration_warnings import ConfigurationFiles, review_configuration
from deploy.review.project.containers import refuse_escaping_containers
from deploy.review.project.declared_places import refuse_declared_places
from deploy.review.project.likely_mistakes import LikelyMistakes, ShippedFile
from deploy.review.project.migration_warnings import review_migrations
from deploy.review.project.migration_wiring import validate_migration_wiring
from deploy.review.project.rabbitmq import refuse_changing_rabbitmq_name
from deploy.review.project.unit_file_mistakes import validate_unit_files
from deploy.util.files import expand_user_path, format_json
from deploy.util.spooled_files import SpooledFiles

GENERATED_NAMES = (INSTALLER_NAME, CHECK_PROGRAM_NAME, DESCRIPTION_NAME, BASE_NAME)
BUILD_ID_DIGITS = 16

# The stub is part of each version, so change it only together with `REVISION`.
INSTALLER_STUB = b"""\
#!/usr/bin/python3 -I
# Starts the installer of [service], which is part of the cluster's agent.
import glob, os, subprocess, sys, tempfile

def try_installer(directory):
    path = f"{directory}/service-installer.py"
    if os.path.exists(path):
        exit_code = subprocess.call([sys.executable, "-IB", path])
        if exit_code != 79:  # That code means that the installer is too old for service.json.
            sys.exit(exit_code)

try_installer("/etc/bootstrap")
# The node may not have the published agent yet, or may have rolled it back.
for agent in glob.glob("/etc/bootstrap/releases/*/loader.py"):
    with tempfile.TemporaryDirectory(dir="/run") as directory:
        subprocess.call([sys.executable, "-IB", agent, "unpack"], cwd=directory, timeout=300)
        try_installer(directory)
# The cluster has gone back to an older agent. The last installer has left a copy of itself.
try_installer("/etc/bootstrap/installer")
problem = "the agent is too old for this version; run `active-passive publish --config FILE`"
print(problem)
with open("/etc/bootstrap/setup.problem", "w") as file:
    print(problem, file=file)
sys.exit(78)
"""


def validate_service_settings(service: Service, settings: Settings) -> None:
    """Raise `CommandError` if the `[service]` table does not fit the rest of cluster.toml.

    The table must name the units to run. Shared directories need a disk, and a server on port 80
    needs the nodes' heartbeats to move to another port.
    """
    # A setup script may enable the units instead. Packages and a check need to know their names.
    can_script_enable_units = settings.setup and not service.packages and not service.check
    if not service.units and not uses_apache(service) and not can_script_enable_units:
        raise service.config.make_error(
            "[service] does not say which units may run only on the active node. Add a line like"
            ' units = ["mariadb"].',
            SERVICE_TABLE,
        )
    if service.directories and not settings.disk_gib:
        raise service.config.make_error(
            "`directories` needs a shared disk. Add a line like disk_gib = 64 above [service].",
            "directories",
        )
    # A listed Apache would stop on passive nodes, and their heartbeats with it.
    takes_port_80 = needs_port_80(service, settings) or APACHE_UNIT in service.units
    if takes_port_80 and settings.cluster_port == HTTP_PORT:
        raise service.config.make_error(
            "the service needs port 80, where every node runs Apache for the cluster. Create the"
            " cluster with cluster_port = 8001. If that Apache is to serve your pages, add"
            " apache2 to `packages`, and not to `units`.",
            "ports" if "ports" in settings.explicit_names else SERVICE_TABLE,
        )


def read_extra_setup_files(settings: Settings) -> tuple[dict[str, bytes], str]:
    """Read the files that the `setup` setting adds to a `[service]` table.

    Returns their contents by file name, and the name of the setup script, or "" if there is none.
    The script is the first file other than VERSION, which only names the version of the service.
    """
    version_files = [
        path for path in settings.setup if expand_user_path(path).name == VERSION_FILE_NAME
    ]
    others = [path for path in settings.setup if path not in version_files]
    contents = read_setup_files(
        [*others, *version_files], has_script=bool(others), has_installer=True
    )
    if reserved_names := contents.keys() & GENERATED_NAMES:
        raise CommandError(
            f"The file name {min(reserved_names)} is reserved for [service]. Rename that file in"
            " the `setup` setting."
        )
    script_name = expand_user_path(others[0]).name if others else ""
    return contents, script_name


def check_setup_files(
    settings: Settings, contents: Mapping[str, bytes], mistakes: LikelyMistakes
) -> None:
    """Look for likely mistakes in the files of the setting `setup`, given their contents."""
    for path in filter(Path.is_file, map(expand_user_path, settings.setup)):
        file = ShippedFile("setup", str(path), path.name, path.stat().st_mode, has_own_entry=True)
        mistakes.check_file(file, contents[path.name])


def compute_build_id(service: Service, files: ServiceFiles, setup_files: SetupFiles) -> str:
    """Return a digest of all that a version installs for the operator, except for the secrets.

    Unlike the version's name, it stays the same if only a password or the revision changes, and a
    new VM knows it before it has seen a release.
    """
    checksums = format_checksums(files.contents | setup_files)
    text = json.dumps([service.packages, files.files, files.archives, checksums])
    return sha256(text.encode()).hexdigest()[:BUILD_ID_DIGITS]


def build_service_files(
    service: Service, settings: Settings, mistakes: LikelyMistakes
) -> SetupFiles:
    """Return all files that a node needs to install a `[service]` table, by file name.

    The stub comes first, because a node runs the first file. The installer reads the table from a
    JSON description, which refers to the operator's own files by name.
    """
    validate_service_settings(service, settings)
    check = choose_service_check(service, settings)
    service = add_backup_job(service)
    operator_files = ServiceFiles(service, settings, mistakes)
    setup_files, script_name = read_extra_setup_files(settings)
    check_setup_files(settings, setup_files, mistakes)
    # The secrets are read only to refuse a public file that has the same content as one of them.
    secrets = read_present_secrets(settings.secrets)
    reserved_names = {*setup_files, *GENERATED_NAMES, SECRET_NAMES_FILE}
    operator_files.read_sources(secrets, reserved_names)
    validate_dump_scripts(operator_files)
    for path, content in render_backup_files(service, settings).items():
        operator_files.files[path] = operator_files.store(
            path.rpartition("/")[2], [content], reserved_names
        )
    with mistakes.defer_refusal():
        validate_migration_wiring(operator_files, setup_files)
    with mistakes.defer_refusal():
        refuse_changing_rabbitmq_name(service, mistakes.configuration.values())
    with mistakes.defer_refusal():
        refuse_declared_places(operator_files, has_disk=bool(settings.disk_gib))
    setup_parts = SpooledFiles(setup_files)
    parts = cut_into_parts(operator_files.contents, operator_files.list_landmarks())
    parts |= cut_into_parts(setup_parts)
    description = NodeService(
        packages=list(service.packages),
        units=list(service.units),
        directories=list(service.directories),
        check=check,
        files=operator_files.files,
        archives=operator_files.archives,
        script=script_name,
        uses_apache=uses_apache(service),
        needs_port_80=needs_port_80(service, settings),
        silence_seconds=service.silence_seconds,
        local_directories=service.local_directories,
        parts=parts,
        build_id=compute_build_id(service, operator_files, setup_parts),
        revision=REVISION,
        keep_running=service.keep_running,
    )
    table = {key: value for key, value in description._asdict().items() if value is not None}
    generated = {INSTALLER_NAME: INSTALLER_STUB, DESCRIPTION_NAME: format_json(table).encode()}
    if service.keep_running is not None:
        generated[BASE_NAME] = format_version_base(
            description, operator_files, setup_files, settings.secrets
        )
    return SpooledFiles(generated) | operator_files.contents | setup_parts


def collect_files(settings: Settings, mistakes: LikelyMistakes) -> SetupFiles:
    """Return the files of `[service]` and `setup` by name, and note their `mistakes`."""
    if settings.service:
        return build_service_files(settings.service, settings, mistakes)
    files = read_setup_files(settings.setup)
    check_setup_files(settings, files, mistakes)
    return files


def read_configuration_files(settings: Settings) -> ConfigurationFiles:
    """Return the units and other configuration files of a version. This reads all of its files."""
    mistakes = LikelyMistakes(settings.file)
    collect_files(settings, mistakes)
    return mistakes.configuration


def build_version_files(
    settings: Settings, warn: Callable[[str], None] = lambda _message: None
) -> SetupFiles:
    """Return the files of a version of the service by name, and `warn` of likely mistakes.

    Nodes run the first file. Raises `CommandError` if a file is missing or must not be shipped, or
    if the settings contradict each other.
    """
    mistakes = LikelyMistakes(settings.file)
    files = collect_files(settings, mistakes)
    with mistakes.defer_refusal():
        validate_unit_files(settings.service, mistakes.configuration)
    with mistakes.defer_refusal():
        refuse_escaping_containers(settings.service, mistakes.configuration, mistakes.destinations)
    mistakes.refuse_certain_ones()
    files = add_secret_names(files, settings.secrets)
    for warning in mistakes.list_warnings():
        warn(warning)
    secrets = read_present_secrets(settings.secrets)
    for warning in (
        *review_configuration(settings.service, mistakes.configuration, secrets),
        *review_migrations(mistakes.configuration),
    ):
        warn(warning)
    return files
