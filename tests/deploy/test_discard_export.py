"""Follow the manual to discard an export and retire its directory, on a cluster in use."""

import re

import pytest

from tests.azure.support.story import download_service
from tests.deploy.test_routes import ADDRESSES, prepare_operator
from tests.docs.support.documents import read_document
from tests.support.routes import open_network, read_commands

# tests/azure/test_exports.py covers the same rules with the advice in the error messages.
pytestmark = pytest.mark.long


def follow_section(operator, heading):
    """Type every command of a section of the page, including those of the shell."""
    page = read_document("docs/release-directories.md")
    section = re.search(rf"(?ms)^## {heading}\n(.*?)^#+ ", page)
    commands = re.findall(r"(?m)^ {4,}(\S.*)$", section[1])
    assert commands
    for command in commands:
        operator.type(command)


def test_discarded_export_never_reaches_the_nodes_and_nothing_is_lost(tmp_path):
    with open_network(tmp_path) as network:
        ann = prepare_operator(network, ADDRESSES)
        ann.own_values["/srv/releases"] = network.served.path
        ann.own_values["~/.local/state"] = ann.environment["XDG_STATE_HOME"]
        for command in read_commands("pipeline.md", "Create the VMs with your own tools"):
            if " recover " in command:
                for name, address in ADDRESSES.items():
                    network.boot(name, address, ann.read(f"{name}.yaml"))
            ann.type(command)
        key = ann.read_cluster_key()
        password = network.read_password()

        (ann.project / "db-password").write_text("unwanted\n")
        follow_section(ann, "Write a release to another directory")
        follow_section(ann, "Discard an export")
        ann.change("active-passive drain db-c")
        follow_section(ann, "Stop writing releases to a directory")
        ann.change("active-passive drain db-b")

        assert not (ann.project / "export/bootstrap").exists()
        assert sorted(network.read_release().drained) == ["db-b", "db-c"]
        assert network.read_password() == password
        assert ann.read_cluster_key() == key
        network.assert_only_key(key)
        assert all(download_service(node) for node in network.nodes.values())
