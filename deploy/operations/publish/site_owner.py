"""Decide whether the state directory that the settings name belongs to a `publish --to` directory.

A matching name is no proof. Staging and production may share a settings file, and `user-data`
creates a new key in each pipeline job that has a fresh home directory.
"""

import click

from agent.config.release import Release
from deploy import CommandError
from deploy.cluster.settings import Settings
from deploy.operations.publish.to_cluster import format_key_advice
from deploy.release.edit import is_same_cluster
from deploy.release.key_evidence import depends_on_key, is_key_of_site
from deploy.release.site_releases import DirectorySite, load_cached_release
from deploy.state_dir import StateDir, get_state_dir
from deploy.util.environment import quote_path
from deploy.util.files import is_writable


def find_site_owner(
    settings: Settings, site: DirectorySite, served: Release | None, *, has_node_list: bool
) -> StateDir | None:
    """Return the named state directory if it belongs to `site`, whose release is `served`."""
    if "name" not in settings.explicit_names or (served and served.cluster != settings.name):
        return None
    state = get_state_dir(settings.name)
    if not is_writable(state.path):
        objection = "it is not writable. To name another one, add --cluster DIRECTORY."
    elif cached := load_cached_release(state.path):
        objection = compare_clusters(state, cached, site, served, has_node_list=has_node_list)
    elif not served or can_adopt_release(state, site, served):
        return state
    else:
        # After `recover`, the cluster ID shows whether later commands must write there.
        state.remember_site_dir(site.path)
        if not state.key_file.exists():
            return None
        objection = (
            f"nothing in {site.location} shows that the nodes have its cluster key."
            f" {format_key_advice(state)}"
        )
    if not objection:
        return state
    click.echo(f"warning: {state.path} is not used, because {objection}", err=True)
    return None


def can_adopt_release(state: StateDir, site: DirectorySite, served: Release) -> bool:
    """Return whether a state directory without a release may take the site's as its own."""
    if state.key_file.exists():
        return is_key_of_site(site, served, state.key_file)
    return depends_on_key(served)  # Such a release exposes any wrong key that is added later.


def compare_clusters(
    state: StateDir,
    cached: Release,
    site: DirectorySite,
    served: Release | None,
    *,
    has_node_list: bool,
) -> str:
    """Return why a site is not for the cluster in `state`, or "" if it is.

    Raise `CommandError` if the site is empty, and no node list asks for a separate cluster.
    """
    if served:
        if is_same_cluster(cached, served):
            return ""
        return f"{site.location} belongs to another cluster that is also named {served.cluster}."
    if not state.storage_url and site.path.resolve() == state.site_dir.resolve():
        return ""
    current_site = state.storage_url or state.site_dir
    option = f"--cluster {quote_path(state.path)}"
    if has_node_list:
        return (
            f"its cluster publishes to {current_site}. This release starts a separate cluster. To"
            f" continue the existing one instead, delete {site.path / 'bootstrap'}, and add"
            f" {option}."
        )
    raise CommandError(
        f"Cluster {cached.cluster} publishes its releases to {current_site}, and {site.location}"
        f" has none. To write the cluster's next release to {site.location} anyway, add {option}."
        " For a new cluster, choose another name in the settings file."
    )
