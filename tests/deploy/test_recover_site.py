"""Test what `recover` does to a site directory that the operator copies to a web server."""

import shutil
from contextlib import ExitStack
from unittest.mock import patch

import pytest

from tests.deploy.test_routes import ADDRESSES, BALANCER, prepare_operator, run_join_scripts
from tests.support.routes import open_network


def read_files(directory):
    return {path: path.read_bytes() for path in directory.rglob("*") if path.is_file()}


@pytest.mark.slow
def test_recover_keeps_release_that_has_not_been_copied_to_the_web_server(tmp_path):
    with open_network(tmp_path) as network:
        ann = prepare_operator(network, ADDRESSES)
        ann.type(f"active-passive join nodes_info.json --load-balancer {BALANCER}")
        run_join_scripts(network, ann, ADDRESSES)
        site = ann.state / "site"
        network.served.path = shutil.copytree(site, tmp_path / "copy")
        # From another network, the command publishes its release without waiting for the nodes.
        with ExitStack() as stack:
            for node in network.nodes.values():
                stack.enter_context(patch.dict(node.site.pages, clear=True))
            ann.change("active-passive drain db-b", code=1)
        files = read_files(site)

        ann.type(f"active-passive recover {ADDRESSES['db-a']} --load-balancer {BALANCER}")
        assert read_files(site) == files
        network.served.path = site
        assert network.read_release().drained == ["db-b"]
