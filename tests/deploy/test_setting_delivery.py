"""Check that every setting reaches a running cluster in the way that its declaration says."""

import json
import re

import pytest

from agent import ConfigError
from agent.config.release import parse_release
from agent.config.settings import SHARED_SETTING_FIELDS, Delivery, list_shared_settings
from agent.runtime.effective_settings import load_effective_settings
from agent.update.install_agent import find_outdated_files
from agent.util.paths import Paths
from deploy import CommandError
from deploy.cloud_init import render_loader_conf
from deploy.cluster.settings import (
    SETTING_FIELDS,
    SETTINGS_FILE,
    UNPUBLISHED_DELIVERIES,
    Settings,
    list_settings,
)
from deploy.operations.change.undelivered_settings import review_undelivered_settings
from deploy.release.edit import build_next_release, describe_release_changes, serialize_release
from deploy.state_dir import StateDir
from deploy.util.checkout import CHECKOUT_DIR
from tests.deploy.support import fake_cluster
from tests.deploy.support.releases import FIRST_RELEASE
from tests.deploy.test_settings import make_non_default_line
from tests.docs.support.settings_file import load_settings_text

cluster = fake_cluster.cluster
PUBLISHED = (Delivery.AT_ONCE, Delivery.ROLLOUT)
SHOP_RELEASE = FIRST_RELEASE._replace(cluster="shop")


def publish_changed_setting(name, directory):
    """Return a non-default value for a setting, and the release with it as a node parses it."""
    settings = load_settings_text(directory, make_non_default_line(name))
    draft = build_next_release(FIRST_RELEASE, settings, {}, directory / "cluster.key")
    return getattr(settings, name), parse_release(serialize_release(draft.release))


@pytest.mark.parametrize("name", sorted({*list_settings(*PUBLISHED)} - {"setup", "secrets"}))
def test_changed_setting_changes_release(name, tmp_path):
    StateDir(tmp_path).ensure_key()
    _, release = publish_changed_setting(name, tmp_path)
    changes = describe_release_changes(FIRST_RELEASE, release)
    assert any(line.startswith(f"{name}: ") for line in changes), (
        f"No release carries {name}. Declare it in SharedSettings, or correct its `delivery`."
    )


@pytest.mark.parametrize("name", list_shared_settings(*PUBLISHED))
def test_published_setting_reaches_running_node(name, tmp_path):
    paths = Paths(str(tmp_path))
    paths.config_dir.mkdir(parents=True)
    paths.loader_conf.write_text(render_loader_conf(Settings(), "http://site"))
    value, release = publish_changed_setting(name, tmp_path)
    settings = load_effective_settings(paths, release)
    if SETTING_FIELDS[name].metadata["delivery"] == Delivery.ROLLOUT:
        assert getattr(settings, name) != value
        files = find_outdated_files(paths, settings, release)
        paths.loader_conf.write_text(files[paths.loader_conf])
        settings = load_effective_settings(paths, release)
    assert getattr(settings, name) == value
    assert paths.loader_conf not in find_outdated_files(paths, settings, release)


@pytest.mark.parametrize("value", [-1, 1.5, "two\nlines", [1]])
@pytest.mark.parametrize("name", list_shared_settings(*PUBLISHED))
def test_node_rejects_release_with_invalid_setting(name, value):
    release = json.loads(serialize_release(FIRST_RELEASE))
    release["settings"][name] = value
    with pytest.raises(ConfigError, match=name):
        parse_release(json.dumps(release).encode())


def test_health_script_uses_declared_defaults():
    script = (CHECKOUT_DIR / "agent/scripts/health.sh").read_text()
    defaults = {name: int(text) for name, text in re.findall(r"read_setting (\w+) (\d+)", script)}
    assert defaults
    assert defaults == {name: SHARED_SETTING_FIELDS[name].default for name in defaults}
    assert defaults.keys() <= {*list_shared_settings(Delivery.ROLLOUT)}


def review(settings, state):
    return review_undelivered_settings(settings, SHOP_RELEASE, state, SETTINGS_FILE)


@pytest.mark.parametrize("name", sorted({*list_settings(*UNPUBLISHED_DELIVERIES)} - {"nodes"}))
def test_azure_setting_on_own_vms_is_a_notice_until_deployed(name, tmp_path):
    state = StateDir(tmp_path / "state")
    changed = load_settings_text(tmp_path, make_non_default_line(name))
    assert review(changed, state) == []  # No difference is known.
    state.write_settings(Settings())
    assert review(Settings(explicit_names=frozenset(SETTING_FIELDS)), state) == []
    (notice,) = review(changed, state)
    assert f" {name} = " in notice
    assert "azure up" not in notice
    state.write_settings(changed)
    assert review(changed, state) == []


@pytest.mark.parametrize("name", list_settings(Delivery.CREATION))
def test_fixed_setting_on_azure_is_refused_with_the_line_to_restore(name, tmp_path):
    state = StateDir(tmp_path / "state")
    state.write_settings(Settings())
    state.write_cluster_files({}, {"resource_group": "shop"})
    with pytest.raises(CommandError) as refusal:
        review(load_settings_text(tmp_path, make_non_default_line(name)), state)
    assert "azure up" not in str(refusal.value)
    restored = load_settings_text(tmp_path, str(refusal.value).splitlines()[-1])
    assert name in restored.explicit_names
    assert review(restored, state) == []


@pytest.mark.slow
@pytest.mark.parametrize("is_lab", [True, False])
def test_publish_applies_no_setting_beside_a_fixed_one(cluster, tmp_path, monkeypatch, is_lab):
    """The cluster is named `lab` in both cases."""
    if is_lab:
        monkeypatch.setattr(
            "deploy.operations.change.undelivered_settings.LAB_STATE_DIR", cluster.state
        )
    release = cluster.read_release()
    (tmp_path / "cluster.toml").write_text("nodes = 5\nscheduled_events = false\n")
    refusal = str(cluster.run("publish", "--config", "cluster.toml").exception)
    assert cluster.read_release() == release
    assert ("lab down`" in refusal) == is_lab
    line = refusal.splitlines()[-1]
    (tmp_path / "cluster.toml").write_text(f"{line}\nscheduled_events = false\n")
    cluster.run_checked("publish", "--config", "cluster.toml")
    assert cluster.read_release().settings.by_name["scheduled_events"] is False
