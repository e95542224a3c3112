"""Test the warnings about entries of `[service]` that cannot work as intended."""

import json

import pytest
from click.testing import CliRunner

from deploy.cli.plan import plan_command
from deploy.cluster.service_warnings import review_service
from deploy.cluster.settings import load_settings
from deploy.lab import LOAD_BALANCER_IP
from deploy.operations.lab import up_and_down as lab
from deploy.state_dir import get_state_dir
from deploy.util.checkout import CHECKOUT_DIR
from tests.deploy import test_application
from tests.deploy.support import fake_cluster
from tests.support.messages import assert_names

cluster = fake_cluster.cluster
app = test_application.app

APT_SOURCE = """\
packages = ["billing"]
files = { "/etc/apt/sources.list.d/maker.list" = "apt/sources.list.d/maker.list" }
"""


@pytest.fixture
def write_config(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    for name in ("apt/sources.list.d/maker.list", "other/preferences"):
        (tmp_path / name).parent.mkdir(parents=True)
        (tmp_path / name).write_text("deb https://apt.contoso.com/ stable main\n")

    def write(service, settings=""):
        config = tmp_path / "cluster.toml"
        config.write_text(f'name = "ledger"\n{settings}\n[service]\nunits = ["billing"]\n{service}')
        return config

    return write


def list_warnings(config, *addresses):
    return list(review_service(load_settings(config, {}).service, addresses))


@pytest.mark.parametrize(
    ("packages", "target", "source", "count"),
    [
        (["billing"], "/etc/apt/sources.list", "apt/sources.list.d/maker.list", 1),
        (["billing"], "/etc/apt/sources.list.d/", "apt/sources.list.d", 1),
        (["billing"], "/etc/apt", "apt", 1),
        (["billing"], "/etc/apt", "other", 0),
        (["billing"], "/etc/apt/preferences", "other/preferences", 0),
        ([], "/etc/apt", "apt", 0),
    ],
)
def test_only_apt_source_beside_packages_gets_warning(
    write_config, packages, target, source, count
):
    config = write_config(f'packages = {packages}\nfiles = {{ "{target}" = "{source}" }}')
    assert len(list_warnings(config)) == count


@pytest.mark.parametrize(
    ("check", "count"),
    [
        ("http://10.7.0.9:8080/health", 1),
        ("https://Ledger.trafficmanager.net/", 1),
        ("curl --fail http://10.7.0.9/", 1),
        ("mariadb-admin -h10.7.0.9 ping", 1),
        ("http://10.7.0.90/", 0),
        ("nc -z 110.7.0.9 80", 0),
        ("http://localhost/?from=10.7.0.9", 0),
        ("curl -H 'Host: ledger.trafficmanager.net' http://localhost/", 0),
    ],
)
def test_only_check_that_goes_to_load_balancer_gets_warning(write_config, check, count):
    config = write_config(f'check = "{check}"')
    assert len(list_warnings(config, "10.7.0.9", "ledger.trafficmanager.net", "")) == count


@pytest.mark.parametrize(
    ("address", "settings"),
    [("10.7.0.9", ""), ("10.0.0.254", 'frontend = "internal"'), (LOAD_BALANCER_IP, "")],
    ids=["saved", "planned", "lab"],
)
def test_plan_command_warns_without_failing(write_config, address, settings):
    endpoints = {"load_balancer": "tcp://10.7.0.9:8080", "cluster_port": "8001"}
    get_state_dir("ledger").write_cluster_files({}, endpoints)
    config = write_config(f'check = "http://{address}:8080/"\n{APT_SOURCE}', settings)
    result = CliRunner().invoke(plan_command, [f"--config={config}", "--json"])
    assert result.exit_code == 0
    assert json.loads(result.stdout)
    source_warning, check_warning = result.stderr.splitlines()
    assert_names(source_warning, config, "line 7", "/etc/apt/sources.list.d/maker.list")
    assert_names(check_warning, config, "line 5", address, "localhost")


def test_lab_up_warns_without_failing(write_config, tmp_path, monkeypatch, capsys):
    monkeypatch.setattr(lab, "load_running_lab", lambda: None)
    monkeypatch.setattr(lab, "LAB_STATE_DIR", tmp_path / "lab")
    lab.resolve_lab_config(write_config(f'check = "http://{LOAD_BALANCER_IP}:81/"\n{APT_SOURCE}'))
    assert_names(capsys.readouterr().out, "/etc/apt/sources.list.d/maker.list", LOAD_BALANCER_IP)


@pytest.mark.slow
def test_publish_command_warns_without_failing(app):
    source = 'files = { "/etc/apt/sources.list.d/maker.list" = "maker.list" }'
    check = f'check = "{app.cluster.sites.balancer.url}"'
    (app.folder / "maker.list").write_text("deb https://apt.contoso.com/ stable main\n")
    service = f'[service]\nunits = ["billing"]\npackages = ["billing"]\n{check}\n{source}'
    (app.folder / "cluster.toml").write_text(service)
    assert_names(app.publish(), "/etc/apt/sources.list.d/maker.list", "`check`", "localhost")


def test_examples_get_no_warning():
    configs = list(CHECKOUT_DIR.glob("docs/applications/*/cluster.toml"))
    assert configs
    for config in configs:
        assert list_warnings(config, LOAD_BALANCER_IP, "10.0.0.254") == []


@pytest.mark.parametrize(("count", "warnings"), [(50, 0), (51, 1)])
def test_service_with_more_units_than_are_tested_gets_warning(tmp_path, count, warnings):
    config = tmp_path / "cluster.toml"
    config.write_text(f"[service]\nunits = {[f'worker{number}' for number in range(count)]}\n")
    messages = list_warnings(config)
    assert len(messages) == warnings
    for message in messages:
        assert_names(message, "cluster.toml", "51", "50")
