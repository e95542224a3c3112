"""Record which settings have come from the settings file.

Only such a setting returns to its default when the file omits it. The record tells a deleted line
apart from a value that an option or an earlier default has set. It is kept beside the values: in
the release, and for the settings that no release carries in the state directory.
"""

from collections.abc import Iterable

from deploy.cluster.settings import SETTING_FIELDS, Settings


def update_file_record(
    record: Iterable[str], settings: Settings, applied_names: Iterable[str]
) -> tuple[str, ...]:
    """Return the record after the named settings have been applied.

    A name stays until an option sets the value, because existing VMs keep some values for longer
    than the file does.
    """
    given = settings.explicit_names.intersection(applied_names)
    from_file = {
        name
        for name in given & settings.file_names
        if getattr(settings, name) != SETTING_FIELDS[name].default
    }
    return tuple(sorted(set(record).difference(given - settings.file_names) | from_file))


def list_deleted_settings(record: Iterable[str], settings: Settings) -> set[str]:
    """Return the names of the recorded settings that the settings file now omits."""
    if settings.file is None:
        return set()
    return (SETTING_FIELDS.keys() & record) - settings.file_names - settings.explicit_names
