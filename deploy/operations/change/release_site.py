"""Open the site from which a cluster's nodes download their releases."""

from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path

import click

from deploy.operations.change.exports import open_served_directories
from deploy.release.site_directories import (
    make_lost_site_error,
    validate_site_is_current,
)
from deploy.release.site_releases import ReleaseSite
from deploy.state_dir import StateDir
lazy from deploy.operations.azure import workflows


@contextmanager
def open_release_site(state_dir: Path) -> Iterator[ReleaseSite]:
    """Open the cluster's Azure storage account, or else its directories on this computer."""
    state = StateDir(state_dir)
    if not state.storage_url:
        if state.site_dir.is_dir():
            yield open_served_directories(state, partial(click.echo, err=True))
            return
        if state.site_dir != state.default_site_dir:
            raise make_lost_site_error(state, "does not exist")
    # Read these first, so that a wrong cluster is reported even without the Azure packages.
    endpoints = state.read_azure_endpoints()
    with workflows.open_blob_site(endpoints) as site:
        validate_site_is_current(site, state)
        yield site
