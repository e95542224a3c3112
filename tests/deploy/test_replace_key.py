"""Test `keys replace` after an interrupted run. tests/lab/test_team.py runs it on booted nodes."""

from pathlib import Path

import pytest

from agent.protocol.marker import compute_key_id
from agent.util.paths import Paths
from deploy.node_programs import node_program
from deploy.operations.nodes.access import NodeAccess
from deploy.release.edit import WEBHOOK_URL_PATTERN
from deploy.release.signing import decrypt_text, write_key_file
from deploy.release.version_encryption import decrypt_secrets
from tests.deploy import test_application
from tests.deploy.support import fake_cluster
from tests.deploy.support.fake_nodes import NODES
from tests.support.missing_program import build_path_without
from tests.support.rotation import rotate_with_released_command

cluster = fake_cluster.cluster
app = test_application.app
WEBHOOK_URL = "https://hooks.example.com/shop"


class Nodes:
    """Stands in for SSH, and runs the real node program in a directory for each node."""

    def __init__(self, cluster, directory, monkeypatch):
        self.cluster = cluster
        self.directory = directory
        self.monkeypatch = monkeypatch
        self.interrupted_function = None
        for name in NODES:
            write_key_file(directory / name / "etc/bootstrap/cluster.key", fake_cluster.CLUSTER_KEY)
        monkeypatch.setattr(NodeAccess, "call", lambda _, *arguments: self.call(*arguments))

    def call(self, name, function, *arguments):
        if function is self.interrupted_function:
            raise KeyboardInterrupt
        self.monkeypatch.setattr(node_program, "PATHS", Paths(str(self.directory / name)))
        if function is not node_program.read_progress:
            return function(*arguments)
        key_ids = [compute_key_id(bytes.fromhex(key)) for key in node_program.read_keys()]
        return {
            "generation": self.cluster.read_release().generation,
            "signs": arguments[1] in key_ids,
        }

    def interrupt_replacement(self, function):
        """Run `keys replace` until it calls a function on a node, and return its new key."""
        self.interrupted_function = function
        assert self.cluster.run("keys", "replace").exit_code != 0
        self.interrupted_function = None
        return (self.cluster.state / "cluster.key.new").read_text().strip()

    def read_keys(self):
        return {key for name in NODES for key in self.call(name, node_program.read_keys)}

    def retire_old_keys(self):
        """Keep only the newest key, as the agents do once all of them have it."""
        for name in NODES:
            newest_key = self.call(name, node_program.read_keys)[-1]
            self.call(name, node_program.install_key, newest_key, [])


@pytest.fixture
def nodes(cluster, tmp_path, monkeypatch):
    return Nodes(cluster, tmp_path, monkeypatch)


@pytest.mark.slow
@pytest.mark.parametrize("rotates", [False, True])
def test_key_of_interrupted_replacement_is_replaced_too(
    cluster, nodes, tmp_path_factory, *, rotates
):
    leaked_key = nodes.interrupt_replacement(node_program.read_progress)
    assert leaked_key in nodes.read_keys()
    if rotates:
        rotate_with_released_command(cluster.state, tmp_path_factory)
    cluster.run_checked("keys", "replace")
    new_key = (cluster.state / "cluster.key").read_text().strip()
    assert nodes.read_keys() == {new_key}
    assert new_key not in (leaked_key, fake_cluster.CLUSTER_KEY)
    assert not (cluster.state / "cluster.key.new").exists()


@pytest.mark.slow
def test_repeated_interruptions_lose_no_key_that_the_release_needs(cluster, nodes, monkeypatch):
    key_file = cluster.state / "cluster.key"
    Path("cluster.toml").write_text(f'notify = "{WEBHOOK_URL}"\n')
    cluster.run_checked("publish", "--config", "cluster.toml")
    nodes.interrupt_replacement(node_program.read_progress)
    # As if that run had ended just after it published its release, before it saved the key.
    write_key_file(key_file, fake_cluster.CLUSTER_KEY)
    # The second run gives the nodes its key, but cannot sign a release.
    with monkeypatch.context() as patch:
        patch.setattr("deploy.release.site_releases.sign_data", lambda *_: b"")
        result = cluster.run("keys", "replace")
    assert result.exit_code != 0
    assert "`active-passive keys replace`" in result.output
    nodes.retire_old_keys()

    cluster.run_checked("keys", "replace")
    encrypted_url = cluster.read_release().encrypted_webhook_url
    assert decrypt_text(encrypted_url, key_file, WEBHOOK_URL_PATTERN) == WEBHOOK_URL


@pytest.mark.slow
def test_missing_openssl_is_named_before_a_new_key_exists(cluster, nodes, tmp_path, monkeypatch):
    Path("cluster.toml").write_text(f'notify = "{WEBHOOK_URL}"\n')
    cluster.run_checked("publish", "--config", "cluster.toml")
    monkeypatch.setenv("PATH", build_path_without("openssl", tmp_path / "path"))
    assert "openssl is required" in str(cluster.run("keys", "replace").exception)
    assert not (cluster.state / "cluster.key.new").exists()
    assert nodes.read_keys() == {fake_cluster.CLUSTER_KEY}


@pytest.mark.slow
@pytest.mark.usefixtures("nodes")
def test_files_and_secrets_get_the_new_key_without_the_original_files(app):
    key_file = app.cluster.state / "cluster.key"
    (app.folder / "password").write_bytes(b"made-up")
    app.write_files({"setup.sh": "#!/bin/sh\n"}, 'secrets = ["password"]')
    app.publish()
    version, files = app.application.version, app.decrypt_published_files()
    (app.folder / "password").unlink()
    output = app.cluster.run_checked("keys", "replace")
    assert fake_cluster.CLUSTER_KEY not in key_file.read_text()
    assert key_file.read_text().strip() not in output
    assert app.decrypt_published_files() == files
    assert decrypt_secrets(app.application, key_file) == {"password": b"made-up"}
    app.publish()
    assert app.application.version == version
