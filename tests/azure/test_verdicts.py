"""Exit code 0 of `publish` and `azure up` means that all of the file is in effect."""

import json
import re
import shutil
from contextlib import ExitStack

import pytest

from tests.azure.support.runner import ROLE_ACTIONS, Team
from tests.azure.support.scenarios import IDENTITY
from tests.support.messages import assert_names
from tests.support.routes import open_network

PUBLISH = "active-passive publish --config cluster.toml"
UP = "active-passive azure up --yes"


@pytest.fixture
def team(operator, tmp_path):
    with open_network(tmp_path / "network") as network, ExitStack() as resources:
        yield Team(operator, network, resources)


def publish(operator, *options):
    return operator.deploy("publish", "--config=cluster.toml", *options)


def test_failing_version_is_never_reported_as_done(team):
    team.outcome = "fails"
    team.commit_build("a faulty build\n")
    for _ in range(2):  # The second run has nothing to publish.
        output = team.ann.type(UP, code=1)
        assert "web.service failed" in output
        assert "Done" not in output
    assert "web.service failed" in team.ann.type(PUBLISH, code=1)

    team.commit_build("another faulty build\n")
    team.call_from("198.51.100.7")  # The firewall does not admit this address.
    assert "stays published" in team.ann.type(PUBLISH, code=1)

    team.outcome = "passes"
    team.commit_build("a good build\n")
    assert "is installed" in team.ann.type(UP)

    team.outcome = "pending"
    team.commit_build("a slow build\n")
    assert "Waiting" not in team.ann.type(f"{UP} --no-wait")


@pytest.mark.parametrize("is_corrected", [False, True])
def test_new_vm_starts_drained_if_it_gets_the_failed_version(team, is_corrected):
    team.outcome = "fails"
    team.commit_build("a faulty build\n")
    team.ann.type(PUBLISH, code=1)
    if is_corrected:
        team.commit_build("a good build\n")
    team.azure.remove_vm("node3")
    assert ("undrain node3" in team.ann.type(UP)) != is_corrected
    drained = json.loads(team.azure.web_files["bootstrap/release.json"])["drained"]
    assert drained == ([] if is_corrected else ["node3"])


def test_publish_leaves_a_narrower_http_from_and_the_version_to_azure_up(team):
    firewalls, release = team.read_firewalls(), team.network.read_release()
    team.ann.set(http_from=["192.0.2.77/32"])
    team.commit_build("second build\n")
    team.ann.type(f"{PUBLISH} --strict", code=2)
    refusal = team.ann.type(PUBLISH, code=2)
    assert (team.read_firewalls(), team.network.read_release()) == (firewalls, release)
    team.ann.type("echo y | active-passive " + re.search("run `.*(azure up.*)`", refusal)[1])
    assert team.read_firewalls() != firewalls
    assert team.network.read_release().application != release.application
    assert "Nothing to change" in team.ann.type(PUBLISH)


def test_each_setting_of_azure_is_refused_until_it_is_applied_even_with_outdated_state(
    standing, tmp_path
):
    changes = {
        "http_from": ["203.0.113.0/24"],
        "ssh_from": ["203.0.113.0/28"],
        "ports": ["80", "443"],
        "idle_minutes": 10,
        "tcp_reset": False,
        "tags": {"team": "web"},
        "managed_identity": IDENTITY,
        "disk_gib": 4,
    }
    standing.azure.identities.add(IDENTITY.lower())
    outdated = shutil.copytree(standing.state, tmp_path / "outdated")
    standing.write_settings(**changes)
    assert_names(publish(standing).expect_error(), "azure up", *changes)

    del changes["disk_gib"]  # That needs stopped VMs.
    standing.write_settings(**changes)
    standing.run("up", "--yes").expect_success()
    assert "warning" not in publish(standing, f"--cluster={outdated}").expect_success()

    standing.azure.allowed = ROLE_ACTIONS  # A pipeline cannot tell what Azure has.
    assert_names(publish(standing, f"--cluster={outdated}").expect_success(), "warning", *changes)


def test_what_only_the_operator_can_apply_is_a_notice(standing):
    shutil.copy(standing.folder / ".ssh/id_ed25519.pub", standing.folder / "id.pub")
    standing.write_settings(size="Standard_B2s_v2")
    assert_names(publish(standing).expect_success(), "size = Standard_B2s_v2")
    assert_names(standing.run("up", "--yes").expect_success(), "Standard_B2s_v2", "ssh_key")
