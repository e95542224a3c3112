"""On the operator's own VMs, an omitted setting means its default, and changes nothing unasked."""

import json
import shutil
from pathlib import Path

import pytest

from deploy.release.edit import deserialize_release
from deploy.state_dir import get_state_dir
from tests.deploy.test_stop_seconds import CONF_OF_LAST_RELEASE, load_stop_limits
from tests.support.messages import assert_names
from tests.support.printed_lines import paste_printed_lines
from tests.support.routes import make_nodes

pytestmark = pytest.mark.slow

CONFIG = Path("cluster.toml")
RELEASE_FILE = Path("site/bootstrap/release.json")
PUBLISH = ("publish", "--to", "site")
SERVICE = '[service]\nunits = ["shop"]\n'
WEBHOOK = "https://127.0.0.1/made-up-token"


@pytest.fixture(autouse=True)
def project(home, tmp_path, monkeypatch):  # noqa: ARG001 - the SSH key
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    monkeypatch.chdir(tmp_path)
    nodes = make_nodes({f"node{n}": f"127.40.0.{n}" for n in (1, 2, 3)})
    Path("nodes_info.json").write_text(json.dumps(nodes))


@pytest.fixture
def run(run_cli):
    def run_and_check(*words, code=0):
        actual, *output = run_cli(*words)
        assert actual == code, output
        return "".join(output)

    return run_and_check


def configure(text=""):
    CONFIG.write_text(f'name = "shop"\nweb_site = "http://127.40.0.80"\n{text}')


def create(run, text=""):
    """Make the first node's user data and the first release, and return that user data."""
    configure(text)
    user_data = run("user-data", "node1")
    run(*PUBLISH)
    return user_data


def read_release():
    return deserialize_release(RELEASE_FILE.read_bytes(), "site")


def forget_origins(monkeypatch):
    """Publish as a command that has not recorded which settings came from the file."""
    monkeypatch.setattr("deploy.release.edit.record_file_settings", lambda release, *_: release)


def test_restoring_the_previous_file_rolls_back(run):
    create(run, SERVICE)
    configure(f"pause_seconds = 0\nstart_seconds = 1\nperiod_seconds = 15\n{SERVICE}")
    run(*PUBLISH)
    configure(SERVICE)
    output = run(*PUBLISH)
    assert_names(output, "pause_seconds: 0 -> 5", "start_seconds: 1 -> 60", "look_seconds: 3 -> 2")
    settings = read_release().settings
    assert settings.base_timing == (20, 2, 5)
    assert settings.by_name["start_seconds"] == 60
    assert "Nothing to change" in run(*PUBLISH)


def test_deleted_stop_seconds_leaves_the_nodes_without_a_null_in_the_release(run, tmp_path):
    create(run, f"stop_seconds = 20\n{SERVICE}")
    configure(SERVICE)
    assert_names(run(*PUBLISH), "stop_seconds: 20")
    assert "stop_seconds" not in json.loads(RELEASE_FILE.read_text())["settings"]
    conf = f"{CONF_OF_LAST_RELEASE}stop_seconds = 20\n"
    assert load_stop_limits(tmp_path / "node", conf, read_release()) == (60, 10)


def test_node_keeps_a_stop_seconds_that_the_file_never_had(run, tmp_path):
    create(run, SERVICE)
    conf = f"{CONF_OF_LAST_RELEASE}stop_seconds = 20\n"
    assert load_stop_limits(tmp_path / "node", conf, read_release()) == (20, 20)


def test_without_a_file_publish_changes_no_setting(run):
    create(run, f'pause_seconds = 9\nnotify = "{WEBHOOK}"\n{SERVICE}')
    before = read_release()
    CONFIG.unlink()
    run(*PUBLISH, "--cluster", "shop")
    assert read_release() == before


def test_values_from_before_the_record_are_kept_by_the_printed_lines(run, monkeypatch):
    Path("password").write_text("made-up\n")
    lines = 'pause_seconds = 9\nstop_seconds = 20\npatch_window = "Sun 02:00"\nsecrets = "password"'
    with monkeypatch.context() as patch:
        forget_origins(patch)
        create(run, f"{lines}\n{SERVICE}")
    before = read_release()
    configure(SERVICE)
    output = run(*PUBLISH, code=2)
    assert read_release() == before
    names = paste_printed_lines(output, CONFIG)
    assert names == {"pause_seconds", "stop_seconds", "patch_window", "secrets"}
    run(*PUBLISH)
    assert (read_release().settings, read_release().application) == (
        before.settings,
        before.application,
    )
    configure(SERVICE)  # Now the file has had the lines.
    run(*PUBLISH)
    assert read_release().settings.pause_seconds == 5


def test_refusal_never_shows_the_webhook(run, monkeypatch):
    with monkeypatch.context() as patch:
        forget_origins(patch)
        create(run, f'notify = "{WEBHOOK}"\n')
    configure()
    output = run(*PUBLISH, code=2)
    assert "made-up-token" not in output
    assert_names(output, 'notify = ""')
    configure('notify = ""\n')
    run(*PUBLISH)
    assert not read_release().encrypted_webhook_url


@pytest.mark.parametrize(("text", "has_own_port"), [("", False), (SERVICE, True)])
def test_only_a_service_moves_the_cluster_port(run, text, has_own_port):
    assert ("cluster_port = 8001" in create(run, text)) == has_own_port


def test_first_service_does_not_move_the_port_of_running_nodes(run):
    create(run)
    configure(SERVICE)
    assert paste_printed_lines(run(*PUBLISH, code=2), CONFIG) == {"cluster_port"}
    run(*PUBLISH)
    assert "cluster_port = 8001" not in run("user-data", "node2")


def test_second_node_gets_no_other_port_than_the_first(run):
    configure()
    run("user-data", "node1", "--cluster-port", "8011")
    assert_names(run("user-data", "node2", code=2), "cluster_port = 8011")


@pytest.mark.parametrize("command", [PUBLISH, ("user-data", "node2")], ids=" ".join)
def test_unknown_port_of_a_service_is_not_guessed(run, command):
    create(run, SERVICE)
    get_state_dir("shop").settings_file.unlink()
    assert_names(run(*command, code=2), "cluster_port")
    configure(f"cluster_port = 8001\n{SERVICE}")
    run(*command)


def test_publish_refuses_more_ports_than_plan_accepts(run):
    create(run)
    shutil.rmtree("site")
    configure('ports = ["1-20000"]\n')
    assert run(*PUBLISH, code=2) == run("plan", code=2)
    assert not Path("site").exists()
