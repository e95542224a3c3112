"""Refuses unit files that are empty, or that `[service]` misses because of their names."""

from contextlib import suppress
from pathlib import Path

from deploy import CommandError
from deploy.cluster.service import UNIT_SUFFIXES, Service
from deploy.release.service_files import convert_to_unix_text, list_unit_file_names
from deploy.review.project.configuration_warnings import ConfigurationFiles


def validate_unit_files(service: Service | None, files: ConfigurationFiles) -> None:
    """Raise `CommandError` for an empty or misnamed unit file, given the files that are shipped."""
    for path, content in files.items():
        name = Path(path).name
        # An empty file for a unit that is not listed may be meant to mask that unit.
        is_needed = service is None or name in list_unit_file_names(service)
        is_unit = name.endswith(UNIT_SUFFIXES)
        if is_unit and is_needed and not convert_to_unix_text(content, "/etc/").strip():
            raise CommandError(
                f"The unit file {path} is empty, so systemd cannot start the unit. Write the unit"
                " into the file. To use a package's unit instead, delete the file."
            )
    if service:
        validate_unit_file_names(service, files)


def validate_unit_file_names(service: Service, files: ConfigurationFiles) -> None:
    """Raise `CommandError` for an unused file whose name is nearly that of a missing unit file."""
    directory = service.config.path.parent
    missing_names = {
        name.lower(): name
        for name in list_unit_file_names(service)
        if not (directory / name).is_file()
    }
    shipped_paths = {Path(path).resolve() for path in files}
    with suppress(OSError):  # A directory may be usable without the permission to list it.
        for path in sorted(directory.iterdir()):
            name = missing_names.get(path.name.lower().removesuffix(".txt"))
            if name and path.is_file() and path.resolve() not in shipped_paths:
                raise CommandError(
                    f"{path} would not be installed, because the name of a unit's file must match"
                    f" `units` exactly. Rename the file to {name}. If the nodes do not need it,"
                    " move it to another directory."
                )
