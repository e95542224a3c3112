"""Test the advice that `plan` prints below its tables."""

import json
import re

import pytest
from click.testing import CliRunner

from deploy import CommandError
from deploy.cli.init import init_command
from deploy.cli.plan import plan_command
from deploy.util.checkout import CHECKOUT_DIR
from tests.support.messages import raises_naming

SUBNET = (
    "/subscriptions/00000000-0000-0000-0000-000000000000/resourceGroups/shared/providers"
    "/Microsoft.Network/virtualNetworks/company/subnets/servers"
)
CUSTOM_IMAGE = (
    "/subscriptions/00000000-0000-0000-0000-000000000000/resourceGroups/shared/providers"
    "/Microsoft.Compute/images/golden"
)


def test_plan_command_says_that_a_port_is_not_opened_without_http_from():
    assert (
        "`azure up` needs `http_from`" in CliRunner().invoke(plan_command, ["--ports=3306"]).output
    )


def test_plan_command_warns_about_automatic_updates_unless_os_patching_is_scheduled():
    assert "patch_window" in CliRunner().invoke(plan_command, []).output
    result = CliRunner().invoke(plan_command, ["--patch-window=Sun 02:00"])
    assert result.exit_code == 0
    assert "patch_window" not in result.output


@pytest.mark.parametrize(
    ("option", "gaps"),
    [
        ("--http-from=198.51.100.0/24", []),
        ("--frontend=internal", []),
        ("--http-from=Internet", ["http_from"]),
        ("--http-from=0.0.0.0/0", ["http_from"]),
        ("--http-from=192.0.2.0/24", ["http_from"]),
        ("--ssh-from=Internet", ["http_from", "ssh_from"]),
    ],
)
def test_plan_command_names_ports_that_everybody_or_nobody_can_reach(option, gaps):
    ready = ["--patch-window=Sun 02:00", "--notify=https://contoso.com", "--cluster-port=8001"]
    output = CliRunner().invoke(plan_command, [*ready, option], catch_exceptions=False).output
    assert re.findall(r"^- .*?`(\w+)`", output, re.MULTILINE) == gaps


@pytest.mark.parametrize(
    ("settings", "subject", "is_named"),
    [
        ('notify = "https://hooks.example.com/cluster"', "`notify`", True),
        ('notify = "https://myexample.com/example.com"', "`notify`", False),
        ('frontend = "internal"', "peered", True),
        (f'subnet = "{SUBNET}"', "peered", True),
        ("", "peered", False),
    ],
)
def test_plan_command_names_settings_that_do_less_than_they_seem(
    tmp_path, settings, subject, is_named
):
    config = tmp_path / "cluster.toml"
    config.write_text(f'name = "shop"\n{settings}')
    result = CliRunner().invoke(plan_command, [f"--config={config}"], catch_exceptions=False)
    assert result.exit_code == 0, result.output
    assert (subject in result.output) == is_named


def run_plan(*options):
    result = CliRunner().invoke(plan_command, options, catch_exceptions=False)
    assert result.exit_code == 0, result.output
    return result.output


@pytest.fixture
def mariadb_project(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    assert CliRunner().invoke(init_command, ["mariadb"], catch_exceptions=False).exit_code == 0


@pytest.mark.usefixtures("mariadb_project")
def test_plan_command_flags_placeholder_of_an_internal_cluster():
    gap = re.compile(r"^- [^`]*`http_from`", re.MULTILINE)
    assert gap.search(run_plan("--frontend=internal"))
    assert not gap.search(run_plan("--frontend=internal", "--http-from=10.1.0.0/16"))


@pytest.mark.parametrize(("options", "is_open"), [([], True), (["--http-from=10.1.0.0/16"], False)])
def test_plan_command_says_whether_the_virtual_network_reaches_the_service(options, is_open):
    output = " ".join(run_plan("--frontend=internal", "--ports=all", *options).split())
    assert ("SSH and to port all" in output) == is_open
    assert ("23-79" in output) != is_open


@pytest.mark.usefixtures("mariadb_project")
@pytest.mark.parametrize(
    ("options", "facts"),
    [
        (["--nodes=5"], ["disk_gib", 64, 513]),
        (["--nodes=7", "--disk-gib=4096", "--json"], ["disk_gib", 4097]),
        (["--nodes=11", "--disk-gib=9000"], [11, 10]),
        (["--name=shared", f"--subnet={SUBNET}"], ["`subnet`", "`azure down`"]),
    ],
)
def test_plan_command_refuses_settings_that_azure_up_refuses(options, facts):
    with raises_naming(CommandError, *facts):
        run_plan(*options)


def read_image_notice(*options):
    """Return what `plan` says about an untested image, or ""."""
    return " ".join(run_plan(*options).split()).partition("tests have booted")[2]


@pytest.mark.parametrize(
    ("options", "name"),
    [
        (["--image=Canonical:ubuntu-26_04-lts:server:latest"], "Ubuntu 26.04"),
        (["--image=Debian:debian-11:11-gen2:latest"], "Debian:debian-11:11-gen2:latest"),
        ([f"--image={CUSTOM_IMAGE}"], "golden"),
    ],
)
def test_plan_command_names_untested_image_and_a_tested_one(options, name):
    notice = read_image_notice(*options)
    assert name in notice
    (advised_image,) = re.findall(r'image = "(\S+)"', notice)
    assert read_image_notice(f"--image={advised_image}") == ""


def test_plan_command_has_no_image_notice_for_debian_12_or_existing_vms():
    assert read_image_notice() == ""
    assert read_image_notice("--image=Debian:debian-12:12-gen2:latest") == ""
    assert read_image_notice(f"--nodes-info={CHECKOUT_DIR / 'nodes_info.json'}") == ""


def test_plan_command_keeps_image_notice_out_of_json():
    assert "tests have booted" not in run_plan("--json")


def test_plan_command_accepts_five_nodes_unless_it_would_create_too_small_a_disk(tmp_path):
    run_plan("--nodes=5")
    run_plan("--nodes=5", "--disk-gib=513")
    nodes = {
        f"node{number}": {
            "ip_configuration_name": "default",
            "network_interface_id": f"nic{number}",
            "private_ip": f"10.0.0.{number}",
            "public_ip": f"203.0.113.{number}",
        }
        for number in range(1, 6)
    }
    path = tmp_path / "nodes_info.json"
    path.write_text(json.dumps(nodes))
    run_plan(f"--nodes-info={path}", "--disk-gib=64")
