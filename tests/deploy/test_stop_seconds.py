"""The default of `stop_seconds` stays in the agent, and a value in the file reaches it whole."""

import pytest

from agent.config.release import parse_release
from agent.runtime.effective_settings import load_effective_settings
from agent.update.install_agent import find_outdated_files
from agent.util.paths import Paths
from deploy.cloud_init import render_loader_conf
from deploy.cluster.plan import build_plan
from deploy.release.edit import build_next_release, serialize_release
from tests.deploy.support.releases import FIRST_RELEASE
from tests.docs.support.documents import read_document
from tests.docs.support.settings_file import load_settings_text

# 0.17.1 wrote this both without the setting and for `stop_seconds = 10`.
CONF_OF_LAST_RELEASE = """\
[loader]
period_seconds = 20
look_seconds = 2
pause_seconds = 5
peer_address = public
bootstrap_url = http://site
scheduled_events = true
"""


def publish(settings, directory):
    draft = build_next_release(FIRST_RELEASE, settings, {}, directory / "cluster.key")
    return serialize_release(draft.release)


def load_stop_limits(directory, conf, release=None):
    """Return the limits of a node for a planned move and a failure, after any rollout."""
    paths = Paths(str(directory))
    paths.config_dir.mkdir(parents=True)
    paths.loader_conf.write_text(conf)
    if release:
        files = find_outdated_files(paths, load_effective_settings(paths, release), release)
        paths.loader_conf.write_text(files.get(paths.loader_conf, conf))
    settings = load_effective_settings(paths, release)
    return settings.planned_stop_seconds, settings.failure_stop_seconds


def test_default_is_in_no_file_that_an_older_agent_could_read(tmp_path):
    settings = load_settings_text(tmp_path, f'name = "shop"\n{read_document("docs/cluster.toml")}')
    assert b"stop_seconds" not in publish(settings, tmp_path)
    assert "stop_seconds" not in render_loader_conf(settings, "http://site")
    assert build_plan(settings).to_json()["service"]["stop_seconds"] == 60


@pytest.mark.parametrize(
    ("line", "limits"),
    [("", (60, 10)), ("stop_seconds = 10", (10, 10)), ("stop_seconds = 60", (60, 60))],
)
@pytest.mark.parametrize("is_upgrade", [False, True])
def test_value_in_the_file_limits_every_stop(tmp_path, line, limits, is_upgrade):
    settings = load_settings_text(tmp_path, f'name = "shop"\n{line}')
    if is_upgrade:
        release = parse_release(publish(settings, tmp_path))
        assert load_stop_limits(tmp_path, CONF_OF_LAST_RELEASE, release) == limits
    else:
        assert load_stop_limits(tmp_path, render_loader_conf(settings, "http://site")) == limits
