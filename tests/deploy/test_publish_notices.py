"""Test what `publish` says before it starts, and how it treats the lab."""

import json
from pathlib import Path

import pytest

from deploy import CommandError
from deploy.lab.lab_record import Lab, build_lab_plan
from deploy.operations.change.apply_release import NEW_AGENT_NOTICE
from deploy.operations.publish import to_cluster as publish
from deploy.release import edit
from tests.deploy.support import fake_cluster
from tests.support.messages import assert_names
from tests.support.ssh_keys import make_ssh_key

cluster = fake_cluster.cluster


def publish_text(cluster, text):
    Path("cluster.toml").write_text(text)
    return cluster.run_checked("publish", "--config", "cluster.toml")


@pytest.mark.slow
def test_new_agent_is_announced_before_the_release_is_signed(cluster, monkeypatch):
    assert NEW_AGENT_NOTICE not in publish_text(cluster, "scheduled_events = false")
    for module in (edit, publish):
        monkeypatch.setattr(module, "build_agent", lambda: fake_cluster.AGENT + b"# newer\n")
    output = publish_text(cluster, "scheduled_events = true")
    assert output.splitlines()[0] == NEW_AGENT_NOTICE


@pytest.mark.slow
@pytest.mark.parametrize(("is_lab", "window"), [(True, ""), (False, "Sun 02:00")])
def test_lab_gets_web_hook_but_no_patch_window(cluster, monkeypatch, is_lab, window):
    if is_lab:
        monkeypatch.setattr(publish, "LAB_STATE_DIR", cluster.state)
        monkeypatch.setattr("deploy.cli.publish.LAB_STATE_DIR", cluster.state)
        monkeypatch.setattr(
            "deploy.operations.lab.new_release.require_lab", lambda: Lab(build_lab_plan())
        )
        monkeypatch.setattr("deploy.operations.lab.project.PROJECT_FILE", cluster.state / "project")
    name = "shop" if is_lab else "lab"  # Only the lab accepts the file of another cluster.
    text = f'name = "{name}"\nnotify = "https://hooks.example.com"\npatch_window = "Sun 02:00"'
    output = publish_text(cluster, text)
    assert cluster.read_release().encrypted_webhook_url
    assert cluster.read_release().settings.patch_window == window
    assert ("`notify`" in output) == ("`active-passive patch`" in output) == is_lab


@pytest.mark.parametrize("options", [[], ["--to", "state/site"]])
def test_real_cluster_named_lab_refuses_file_of_another_cluster(cluster, options):
    release = cluster.read_release()
    assert release.cluster == "lab"
    Path("shop.toml").write_text('name = "shop"\nscheduled_events = false')
    result = cluster.run("publish", "--config", "shop.toml", *options)
    assert isinstance(result.exception, CommandError), result.output
    assert_names(str(result.exception), "shop.toml", "lab", "--cluster")
    assert cluster.read_release() == release


def test_lab_accepts_file_of_any_cluster_for_publish_to(cluster, monkeypatch):
    monkeypatch.setattr("deploy.operations.publish.to_cluster.LAB_STATE_DIR", cluster.state)
    Path("shop.toml").write_text('name = "shop"\nscheduled_events = false')
    cluster.run_checked("publish", "--config", "shop.toml", "--to", "state/site")
    assert cluster.read_release().settings.by_name["scheduled_events"] is False


def test_ports_that_the_lab_has_saved_one_by_one_count_as_unchanged(cluster):
    (cluster.state / "settings.json").write_text('{"ports": ["21", "3000", "3001"]}')
    assert "warning" not in publish_text(cluster, 'ports = ["tcp/21", "3000-3001"]')
    assert "ports = 21" in publish_text(cluster, 'ports = ["21"]')


@pytest.mark.usefixtures("home")
@pytest.mark.parametrize("source", ["tls/server.key", "tls", "account.json"])
def test_private_key_in_files_causes_refusal_that_names_secrets(
    tmp_path, monkeypatch, run_cli, source
):
    monkeypatch.chdir(tmp_path)
    Path("tls").mkdir()
    key = make_ssh_key(tmp_path / "tls/server.key", "me")
    Path("account.json").write_text(json.dumps({"key": key.read_text()}))
    files = f'{{ "/etc/shop/key" = "{source}", "/etc/shop/public" = "tls/server.key.pub" }}'
    Path("cluster.toml").write_text(f'[service]\nunits = ["shop"]\nfiles = {files}')
    code, _, errors = run_cli("plan")
    assert code == 2
    (refusal,) = errors.splitlines()
    assert_names(refusal, "`files`", "`secrets`")
    assert source in refusal
