"""Assembles the files of the operator's application from `setup`, `secrets` and `[service]`.

A `[service]` table becomes an ordinary application whose setup script is the installer in
agent/installer/. So it is versioned, tried and rolled back like any other.
"""

import functools
from pathlib import PurePosixPath

from agent.config.installed_secrets import SECRET_NAMES_FILE
from agent.disk.path_rules import DOCUMENT_ROOT
from agent.installer.apache import APACHE_CONFIG_DIR, APACHE_UNIT
from agent.installer.description import (
    CHECK_PROGRAM_NAME,
    DESCRIPTION_NAME,
    INSTALLER_NAME,
    LISTEN_PREFIX,
    NodeService,
)
from deploy import CommandError
from deploy.cluster.ports import HTTP_PORT, Port, parse_port_range
from deploy.cluster.secret_files import add_secret_names, read_secret_files
from deploy.cluster.service import SERVICE_TABLE, Service, find_url_port
from deploy.cluster.settings import Settings
from deploy.cluster.setup_files import SetupFiles, read_setup_files
from deploy.release.application_files import VERSION_FILE_NAME
from deploy.release.bundle import CHECK_ENTRY_MODULE, INSTALLER_ENTRY_MODULE, bundle_modules
from deploy.release.service_files import ServiceFiles
from deploy.util.checkout import CHECKOUT_DIR
from deploy.util.files import expand_user_path, format_json

GENERATED_NAMES = (INSTALLER_NAME, CHECK_PROGRAM_NAME, DESCRIPTION_NAME)
WEB_PORTS = {Port("Tcp", HTTP_PORT), Port("Tcp", 443), Port("Udp", 443)}
APACHE_TOOL_PACKAGES = ("apache2-bin", "apache2-dev", "apache2-doc", "apache2-utils")
OTHER_WEB_SERVERS = ("caddy", "lighttpd", "nginx", "openresty")


@functools.cache
def build_program(entry_module: str) -> bytes:
    """Return a module with all that it imports, as one executable file."""
    return f"#!/usr/bin/python3 -I\n{bundle_modules(CHECKOUT_DIR, entry_module)}".encode()


def list_given_ports(settings: Settings) -> list[list[Port]]:
    """Return the ports of each entry in the `ports` setting, unless that has its default value."""
    if "ports" not in settings.explicit_names:
        return []
    return [parse_port_range(text) for text in settings.ports]


def choose_check(service: Service, settings: Settings) -> str:
    """Return the `check` of [service], or a default that tests whether a port is listening.

    The default uses the first single TCP port in `ports`, other than the cluster's own port.
    """
    if service.check or not service.units:
        return service.check
    for first, *others in list_given_ports(settings):
        if not others and first.protocol == "Tcp" and first.number != settings.cluster_port:
            return f"{LISTEN_PREFIX}{first.number}"
    return ""


def has_other_web_server(service: Service) -> bool:
    """Return whether `units` lists a well-known web server other than Apache."""
    return any(unit.removesuffix(".service") in OTHER_WEB_SERVERS for unit in service.units)


def uses_apache(service: Service) -> bool:
    """Return whether the Apache that every node has is meant to serve pages of the service."""
    if APACHE_UNIT in service.units:
        return True
    if any("apache2" in name and name not in APACHE_TOOL_PACKAGES for name in service.packages):
        return True
    targets = [PurePosixPath(target) for target in service.files]
    if any(target.is_relative_to(APACHE_CONFIG_DIR) for target in targets):
        return True
    # All of Debian's web servers have this document root.
    has_pages = any(target.is_relative_to(DOCUMENT_ROOT) for target in targets)
    return has_pages and not has_other_web_server(service)


def needs_port_80(service: Service, settings: Settings) -> bool:
    """Return whether a server of the service, such as nginx, is meant to listen on port 80.

    Every node has Apache on that port by default, which the installer must then disable. No
    setting says this directly, so it is inferred from `check`, `ports` and `units`.
    """
    if uses_apache(service):
        return False
    if find_url_port(service.check) == HTTP_PORT:
        return True
    has_default_ports = "ports" not in settings.explicit_names  # The default is port 80.
    if has_default_ports and settings.cluster_port != HTTP_PORT:
        return has_other_web_server(service)
    ports = {port for entry in list_given_ports(settings) for port in entry}
    # Beside other ports, 80 may be listed for the status page that the cluster serves there.
    is_ambiguous = settings.cluster_port == HTTP_PORT and not ports <= WEB_PORTS
    return Port("Tcp", HTTP_PORT) in ports and not is_ambiguous


def validate_service_settings(service: Service, settings: Settings) -> None:
    """Raise `CommandError` if the service needs something that the other settings do not give."""
    # A setup script may enable units by itself, but the installer then knows nothing of them.
    is_left_to_script = settings.setup and not service.packages and not service.check
    if not service.units and not uses_apache(service) and not is_left_to_script:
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
    wants_port = needs_port_80(service, settings) or APACHE_UNIT in service.units
    if wants_port and settings.cluster_port == HTTP_PORT:
        raise service.config.make_error(
            "the service needs port 80, where every node runs Apache for the cluster. Add the line"
            " cluster_port = 8001 above [service]. If that Apache is to serve your pages, add"
            " apache2 to `packages`, and not to `units`.",
            "ports" if "ports" in settings.explicit_names else SERVICE_TABLE,
        )


def read_service_setup_files(settings: Settings) -> tuple[dict[str, bytes], str]:
    """Return the files of the `setup` setting by name, and the name of the setup script or "".

    The script is the first file in that setting, not counting a file named VERSION.
    """
    paths = sorted(
        settings.setup, key=lambda path: expand_user_path(path).name == VERSION_FILE_NAME
    )
    has_script = bool(paths) and expand_user_path(paths[0]).name != VERSION_FILE_NAME
    setup = read_setup_files(paths, has_script=has_script)
    if clashes := setup.keys() & GENERATED_NAMES:
        raise CommandError(
            f"The file name {min(clashes)} is reserved for [service]. Rename that file in the"
            " `setup` setting."
        )
    return setup, next(iter(setup)) if has_script else ""


def build_service_files(service: Service, settings: Settings) -> SetupFiles:
    """Return the files from which a node installs [service], by name.

    These are the installer, which comes first because a node runs the first file, the program
    for the service check, the [service] table as JSON, and the operator's own files.
    """
    validate_service_settings(service, settings)
    setup, script = read_service_setup_files(settings)
    secrets = {name: text for name, text in read_secret_files(settings.secrets).items() if text}
    files = ServiceFiles(service, settings, secrets, {*setup, *GENERATED_NAMES, SECRET_NAMES_FILE})
    description = NodeService(
        packages=list(service.packages),
        units=list(service.units),
        directories=list(service.directories),
        check=choose_check(service, settings),
        start_seconds=settings.start_seconds,
        files=files.files,
        archives=files.archives,
        script=script,
        uses_apache=uses_apache(service),
        needs_port_80=needs_port_80(service, settings),
        silence_seconds=service.silence_seconds,
    )
    return {
        INSTALLER_NAME: build_program(INSTALLER_ENTRY_MODULE),
        CHECK_PROGRAM_NAME: build_program(CHECK_ENTRY_MODULE),
        DESCRIPTION_NAME: format_json(description._asdict()).encode(),
        **files.contents,
        **setup,
    }


def build_application_files(settings: Settings) -> SetupFiles:
    """Return the application's files by name, the setup script first. Raises `CommandError`."""
    if settings.service:
        return add_secret_names(build_service_files(settings.service, settings), settings.secrets)
    return add_secret_names(read_setup_files(settings.setup), settings.secrets)
