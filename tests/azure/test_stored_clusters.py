"""Create a cluster with each released command, and upgrade it to today's.

The released command writes the state directory, the keys, the web site and the custom data. No node
answers, so the commands know the cluster only from those.
"""

import json
import time
from pathlib import Path

import pytest
import requests
import yaml

from agent.config.release import load_current_release, parse_release
from agent.config.settings import read_agent_settings
from agent.update.release_client import ReleaseClient, sync_release
from agent.util.paths import Paths
from deploy.operations.change.apply_release import EXIT_NOT_APPLIED
from deploy.release.edit import build_agent
from deploy.release.signing import decrypt_text
from deploy.release.version_encryption import decrypt_checksums, decrypt_secrets
from tests.azure.support.released_commands import released
from tests.support.messages import assert_names
from tests.support.printed_lines import paste_printed_lines
from tests.support.recordings import find_changes
from tests.support.released import (
    BEFORE_SIGNED_RELEASES,
    PREVIOUS_VERSION,
    RELEASES,
    is_at_least,
)
from tests.support.routes import make_nodes

__all__ = ["released"]  # Makes the fixture available here.

WEBHOOK = "https://127.0.0.1/hook"
PASSWORD = b"the password\n"
CHANGING_KEYS = {"files", "generation", "published", "drained", "settings", "allowed_signers"}
USUAL_VERSIONS = ("0.2.0", "0.9.0", "0.17.1", PREVIOUS_VERSION)
"""The other versions are long tests."""


@pytest.fixture
def quick_openssl():
    """Let the commands encrypt as they do for users."""


def write_project(operator, version):
    """Write a project with each kind of stored data that a version has."""
    settings = {"pause_seconds": 7, "ports": ["443"], "setup": ["setup.sh"]}
    (operator.folder / "setup.sh").write_text("#!/bin/sh\nsystemctl enable shop\n")
    if is_at_least(version, "0.4.0"):
        settings |= {"notify": WEBHOOK, "patch_window": "Sun 02:00", "disk_gib": 4}
    if is_at_least(version, "0.9.0"):
        settings["secrets"] = ["db-password"]
        (operator.folder / "db-password").write_bytes(PASSWORD)
    operator.write_settings(**settings)


def read_release(operator):
    return json.loads(operator.azure.web_files["bootstrap/release.json"])


def change(operator, *arguments):
    """Run today's command, which must publish a release although no node confirms it."""
    before = read_release(operator)["generation"]
    outcome = operator.deploy(*arguments, "--cluster", str(operator.state))
    assert outcome.code in (0, EXIT_NOT_APPLIED), outcome.output
    assert "Traceback" not in outcome.output
    assert read_release(operator)["generation"] == before + 1, outcome.output


def write_first_boot_files(custom_data, root):
    """Return the paths of a node that has the configuration files of its custom data."""
    paths = Paths(str(root))
    paths.runtime_dir.mkdir(parents=True)
    paths.config_dir.mkdir(parents=True)
    for file in yaml.safe_load(custom_data)["write_files"]:
        path = Path(file["path"])
        if path.parent.name in ("bootstrap", "first-boot") and "encoding" not in file:
            (paths.config_dir / path.name).write_text(file["content"])
    return paths


def receive_release(operator, paths):
    """Fetch the releases with the agent's client, and return the one that the node then has."""
    session = requests.Session()
    session.trust_env = False
    session.verify = str(operator.certificate)
    url = read_agent_settings(paths.loader_conf).bootstrap_url
    assert url.startswith("https://127.")
    sync_release(session, url, paths, time.monotonic() + 60)
    return load_current_release(paths)


@pytest.mark.parametrize(
    "version",
    [
        pytest.param(version, marks=[] if version in USUAL_VERSIONS else [pytest.mark.long])
        for version in RELEASES
    ],
)
@pytest.mark.sample(None)
@pytest.mark.rotating
def test_cluster_of_a_release_keeps_everything(operator, released, version, monkeypatch):
    # The self-check of an agent would read this computer's /etc/bootstrap.
    monkeypatch.setattr(ReleaseClient, "run_self_check_of", lambda *_: None)
    azure = operator.azure
    cluster = ("--cluster", str(operator.state))
    write_project(operator, version)
    released.create_cluster(version)
    key = operator.key
    created = read_release(operator)
    resources = azure.snapshot()["resources"]

    change(operator, "drain", "node3")
    assert read_release(operator)["files"] == created["files"]
    config = operator.folder / "cluster.toml"
    site = dict(azure.web_files)
    if version != PREVIOUS_VERSION:
        paste_printed_lines(operator.deploy("publish", *cluster).expect_error(), config)
        refusal = operator.deploy("publish", *cluster).expect_error()
        assert_names(refusal, version, PREVIOUS_VERSION)
        assert azure.web_files == site
        released.publish_upgrades(version, *cluster)
        paste_printed_lines(operator.run("plan").expect_error(), config)
    change(operator, "publish")

    assert azure.web_files["bootstrap/loader.py"] == build_agent()
    upgraded = read_release(operator)
    for name in created.keys() - CHANGING_KEYS:
        assert upgraded[name] == created[name], name
    assert upgraded["settings"].items() >= created["settings"].items()
    # The oldest releases have no cluster ID, which goes behind the first key.
    assert upgraded["allowed_signers"].startswith(created["allowed_signers"].rstrip())
    assert upgraded["drained"] == ["node3"]

    node = write_first_boot_files(azure.get_custom_data("node1"), operator.folder / "node1")
    release = receive_release(operator, node)
    assert release.generation == upgraded["generation"]
    assert node.cluster_key.read_text().strip() == operator.key == key
    if is_at_least(version, "0.4.0"):
        assert decrypt_text(release.encrypted_webhook_url, node.cluster_key, b".+") == WEBHOOK
    if is_at_least(version, "0.6.0"):
        assert "setup.sh" in decrypt_checksums(release.application, node.cluster_key)[1]
    if is_at_least(version, "0.9.0"):
        assert decrypt_secrets(release.application, node.cluster_key) == {"db-password": PASSWORD}

    operator.run("up", "--yes").expect_success()
    assert list(find_changes(azure.snapshot()["resources"], resources)) == []


def test_unsigned_web_site_keeps_its_nodes(operator, released):
    nodes = make_nodes({"node2": "127.40.0.12", "node1": "127.40.0.11", "node3": "127.40.0.13"})
    nodes_file = operator.folder / "vms.json"
    nodes_file.write_text(json.dumps(nodes))
    site = operator.folder / "www/bootstrap"
    publish = ("publish", "--to", str(site.parent), "--nodes-info", str(nodes_file))
    released.run(BEFORE_SIGNED_RELEASES, *publish)
    unsigned = {file.name: file.read_bytes() for file in site.iterdir()}

    assert_names(operator.deploy(*publish).expect_error(), PREVIOUS_VERSION)
    assert {file.name: file.read_bytes() for file in site.iterdir()} == unsigned
    released.publish_upgrades("0.2.0", *publish[1:])
    operator.deploy("publish", "--to", str(site.parent)).expect_success()

    assert (site / "loader.py").read_bytes() == build_agent()
    assert (site / "nodes_info.json").read_bytes() == unsigned["nodes_info.json"]
    assert list(parse_release((site / "release.json").read_bytes()).nodes) == list(nodes)
