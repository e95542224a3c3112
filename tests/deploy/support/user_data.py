"""Render cloud-init user data with default values."""

from dataclasses import fields

from deploy.cloud_init import render_user_data
from deploy.cluster.nodes_info import read_nodes_info
from deploy.cluster.settings import Settings
from deploy.release.signing import format_allowed_signers
from deploy.util.checkout import CHECKOUT_DIR

NODES = read_nodes_info(CHECKOUT_DIR / "nodes_info.json")
KEY = "5e" * 32
SIGNERS = format_allowed_signers(["ssh-ed25519 AAAA me@home"])
NAMES = {field.name for field in fields(Settings)} - {"setup"}


def make_user_data(node="node1", **changes):
    settings = {name: changes.pop(name) for name in {*changes} & NAMES}
    options = {
        **{"nodes_info": NODES, "bootstrap_url": "http://203.0.113.10/bootstrap"},
        **{"cluster_key": KEY, "allowed_signers": SIGNERS, "setup": {}},
    }
    return render_user_data(
        node, settings=Settings(**{"name": "lab"} | settings), **(options | changes)
    )
