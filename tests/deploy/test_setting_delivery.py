"""Check that every setting reaches a running cluster in the way that its declaration says."""

import json
import re
from dataclasses import replace

import pytest

from agent import ConfigError
from agent.config.release import parse_release
from agent.config.settings import SHARED_SETTING_FIELDS, Delivery, list_shared_settings
from agent.runtime.effective_settings import load_effective_settings
from agent.update.install import find_outdated_files
from agent.util.paths import Paths
from deploy.cloud_init import render_loader_conf
from deploy.cluster.settings import SETTING_FIELDS, UNPUBLISHED_DELIVERIES, Settings, list_settings
from deploy.display.production import PERMANENT_SETTINGS
from deploy.operations.change.undelivered_settings import describe_undelivered_settings
from deploy.release.edit import build_next_release, describe_release_changes, serialize_release
from deploy.state_dir import StateDir
from deploy.util.checkout import CHECKOUT_DIR
from tests.deploy.support import fake_cluster
from tests.deploy.support.releases import FIRST_RELEASE
from tests.deploy.test_settings import make_non_default_line
from tests.docs.support.settings_file import load_settings_text
from tests.support.messages import assert_names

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


@pytest.mark.parametrize("is_saved", [True, False])
@pytest.mark.parametrize("name", list_settings(*UNPUBLISHED_DELIVERIES))
def test_setting_that_no_release_carries_is_named_until_deployed(name, is_saved, tmp_path):
    state = StateDir(tmp_path / "state")
    if is_saved:
        state.write_settings(Settings())
    unchanged = Settings(explicit_names=frozenset(SETTING_FIELDS))
    assert list(describe_undelivered_settings(unchanged, SHOP_RELEASE, state)) == []
    changed = load_settings_text(tmp_path, make_non_default_line(name))
    (warning,) = describe_undelivered_settings(changed, SHOP_RELEASE, state)
    assert f" {name} = " in warning
    state.write_settings(changed)
    changed = replace(changed, nodes=len(SHOP_RELEASE.nodes))
    assert list(describe_undelivered_settings(changed, SHOP_RELEASE, state)) == []


@pytest.mark.parametrize("name", sorted({*PERMANENT_SETTINGS} - {"name"}))
def test_publish_does_not_recommend_azure_up_for_setting_that_it_refuses(name, tmp_path):
    """`name` is left out, because it selects the cluster."""
    changed = load_settings_text(tmp_path, make_non_default_line(name))
    (warning,) = describe_undelivered_settings(changed, SHOP_RELEASE, StateDir(tmp_path / "state"))
    assert "azure up" not in warning


@pytest.mark.slow
@pytest.mark.parametrize("is_lab", [True, False])
def test_publish_applies_one_setting_and_names_the_other(cluster, tmp_path, monkeypatch, is_lab):
    """The cluster is named `lab` in both cases."""
    if is_lab:
        monkeypatch.setattr(
            "deploy.operations.change.undelivered_settings.LAB_STATE_DIR", cluster.state
        )
    (tmp_path / "cluster.toml").write_text("nodes = 5\nscheduled_events = false\n")
    output = cluster.run_checked("publish", "--config", "cluster.toml")
    assert_names(output, "nodes = 5")
    assert ("`lab down`" in output) == is_lab
    assert cluster.read_release().settings.by_name["scheduled_events"] is False
