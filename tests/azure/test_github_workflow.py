"""Run the workflow of docs/github-actions.md on fresh runners, behind the firewall of `init`.

tests/deploy/test_strict_publish.py has quicker tests of what the long tests here cover.
"""

import shlex
import shutil
import signal
import sys
from contextlib import ExitStack

import pytest
import yaml

from deploy.release.version_encryption import decrypt_secrets
from tests.azure.support.runner import GITHUB_TOKEN, NODES, Team
from tests.docs.support.documents import CHECKOUT
from tests.docs.support.workflow import STEPS, read_code_blocks
from tests.support.messages import assert_names
from tests.support.routes import open_network

pytestmark = pytest.mark.skipif(not shutil.which("jq"), reason="needs jq")

RERUN_STEP = "Refuse a re-run of an old commit"
RECORD_STOP = """
import pathlib, sys
from agent.config.service_stop import ServiceStop
from deploy.operations.change.apply_release import ClusterSession, publish_change
from deploy.release.service_stop import begin_stop
session = ClusterSession("", False, pathlib.Path(sys.argv[1]))
publish_change(session, lambda release: begin_stop(release, ServiceStop(node="node1")))
"""
"""The release that `stop` publishes. The command itself needs booted nodes."""


@pytest.fixture
def team(operator, tmp_path):
    with open_network(tmp_path / "network") as network, ExitStack() as resources:
        yield Team(operator, network, resources)


def assert_only_publish_fails(run, code):
    assert {name: one for name, one in run.codes.items() if one} == {"Publish": code}


def assert_refused(team, remedy, **variables):
    team.commit_build("a build that must not be published\n")
    release = team.network.read_release()
    run = team.run_workflow(**variables)
    assert_only_publish_fails(run, 2)
    assert_names(run.log, remedy)
    assert team.network.read_release() == release


def test_good_version_is_green_and_keeps_the_secrets(team):
    first = team.network.read_release().application.version
    team.commit_build("second build\n")
    run = team.run_workflow()
    assert not any(run.codes.values())
    version = team.network.read_release().application.version
    assert version != first
    assert team.proven_versions == dict.fromkeys(NODES, version)
    assert_names(run.log.splitlines()[-1], "not tested", "http_from")
    assert team.network.read_password() == "first secret\n"
    key_line = team.secrets["SIGNING_KEY"].splitlines()[2]
    for secret in (team.ann.read_cluster_key(), "first secret", key_line):
        assert secret not in run.log


def test_rerun_of_an_old_commit_fails_before_it_opens_the_port(team):
    old = team.commit_build("second build\n")
    newest = team.commit_build("third build\n")
    release = team.network.read_release()
    run = team.run_workflow(commit=old, attempt=2)
    assert run.codes == {RERUN_STEP: 1}
    assert_names(run.log, "git revert", old.sha, newest.sha)

    team.github.pages.clear()  # Without an answer, even the newest commit may be an old one.
    assert team.run_workflow(commit=newest, attempt=2).codes[RERUN_STEP] != 0
    assert team.network.read_release() == release


def test_rerun_of_the_newest_commit_deploys(team):
    first = team.network.read_release().application.version
    run = team.run_workflow(commit=team.commit_build("second build\n"), attempt=2)
    assert not any(run.codes.values())
    assert team.network.read_release().application.version != first
    assert GITHUB_TOKEN not in run.log


def test_first_attempt_deploys_although_a_newer_commit_is_waiting(team):
    first = team.network.read_release().application.version
    old = team.commit_build("second build\n")
    team.commit_build("third build\n")
    assert not any(team.run_workflow(commit=old).codes.values())
    assert team.network.read_release().application.version != first
    assert not team.github.asked


@pytest.mark.long
def test_unchanged_version_is_green_and_failed_version_is_red(team):
    release = team.network.read_release()
    assert not any(team.run_workflow().codes.values())
    assert team.network.read_release() == release

    team.outcome = "fails"
    team.commit_build("a faulty build\n")
    run = team.run_workflow()
    assert_only_publish_fails(run, 1)
    assert_names(run.log.splitlines()[-1], "web.service failed")


@pytest.mark.long
def test_each_refusal_publishes_nothing_and_names_its_remedy(team, tmp_path):
    team.ann.change("active-passive maintenance on")
    assert_refused(team, "active-passive maintenance off")
    team.ann.change("active-passive maintenance off")

    team.ann.change("active-passive switchover --to node1")
    assert_refused(team, "active-passive switchover off")
    team.ann.change("active-passive switchover off")

    for name in ("agent", "deploy", "systemd"):
        shutil.copytree(CHECKOUT / name, tmp_path / "other" / name)
    with (tmp_path / "other/agent/scripts/stop.sh").open("a") as file:
        file.write("# Another commit.\n")
    assert_refused(team, "without --strict", PYTHONPATH=str(tmp_path / "other"), FORK_SERVER="")

    without_rule = [step for step in STEPS if step.get("id") != "open"]
    assert_refused(team, f"port {team.status_port}", steps=without_rule)

    team.ann.type(shlex.join([sys.executable, "-c", RECORD_STOP, str(team.ann.state)]))
    assert_refused(team, "active-passive start")


@pytest.mark.long
def test_rule_admits_only_the_runner_and_is_deleted_after_a_cancellation(team):
    def cancel(process):
        output = ""
        while "has applied release" not in output:
            line = process.stdout.readline()
            assert line, output
            output += line
        for name in NODES:
            rule = team.azure.get_firewall_rules(name)["AllowPipeline"]
            assert rule["sourceAddressPrefix"] == f"{team.caller}/32"
            assert rule["destinationPortRange"] == str(team.status_port)
        process.send_signal(signal.SIGINT)

    team.outcome = "pending"
    team.commit_build("second build\n")
    run = team.run_workflow(while_publishing=cancel, FORK_SERVER="")
    assert run.codes["Publish"] != 0
    assert run.codes["Close the status port"] == 0
    assert_names(run.log, "remains published")


@pytest.mark.long
def test_renewal_job_changes_only_the_certificate(team):
    (supply,) = yaml.safe_load(*read_code_blocks("yaml"))
    acme_client = {
        "name": "Renew",
        "run": 'mkdir "$RUNNER_TEMP/acme"; cd "$RUNNER_TEMP/acme"\n'
        "echo chain > fullchain.pem; echo key > privkey.pem",
    }
    assert not any(team.run_workflow([acme_client, supply, *STEPS]).codes.values())
    release = team.network.read_release()
    secrets = decrypt_secrets(release.application, team.ann.state / "cluster.key")
    assert secrets == {"db-password": b"first secret\n", "tls.crt": b"chain\n", "tls.key": b"key\n"}

    assert not any(team.run_workflow().codes.values())
    assert team.network.read_release() == release
