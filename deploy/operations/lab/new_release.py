"""Do what `publish` needs in addition if the cluster is the running lab."""

import click

from deploy.cluster.settings import Settings
from deploy.lab.lab_record import require_lab
from deploy.operations.lab.differences import describe_lab_differences, omit_patch_window
from deploy.operations.lab.memory_limit import validate_lab_has_room
from deploy.operations.lab.project import record_project
from deploy.operations.lab.up_and_down import provide_service_packages
from deploy.release.edit import ReleaseDraft


def adapt_settings_to_lab(settings: Settings) -> Settings:
    """Return the settings to publish to the running lab, and print what works differently there."""
    for message in describe_lab_differences(settings, require_lab().suite):
        click.echo(message, err=True)
    return omit_patch_window(settings)


def prepare_lab_for_version(settings: Settings, draft: ReleaseDraft) -> None:
    """Offer the nodes a service's packages. Raise `CommandError` if the lab has no room for it."""
    if settings.service:
        validate_lab_has_room(draft.setup, len(draft.release.nodes))
        provide_service_packages(require_lab(), settings.service)
    record_project(settings.file)
