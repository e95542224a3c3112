"""A sample release, and a helper that changes its settings."""

from deploy.cluster.nodes_info import read_nodes_info
from deploy.cluster.settings import Settings
from deploy.release.edit import (
    build_first_release,
)
from deploy.release.signing import format_allowed_signers
from deploy.util.checkout import DEFAULT_NODES_FILE

NOW = 1_800_000_000.0
OWN_KEY = "ssh-ed25519 AAAAmine me@home"
OTHER_KEY = "ssh-ed25519 AAAAhers her@work"
NODES = read_nodes_info(DEFAULT_NODES_FILE)
FIRST_RELEASE = build_first_release(
    Settings(), NODES, b"agent", format_allowed_signers([OWN_KEY]), cluster="lab"
)


def with_settings(release, **changed):
    return release._replace(settings=release.settings._replace(**changed))
