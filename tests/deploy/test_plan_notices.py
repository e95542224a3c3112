"""Test the advice that `plan` prints below its tables."""

import re

import pytest
from click.testing import CliRunner

from deploy.cli.plan import plan_command

SUBNET = (
    "/subscriptions/00000000-0000-0000-0000-000000000000/resourceGroups/shared/providers"
    "/Microsoft.Network/virtualNetworks/company/subnets/servers"
)
SERVICE = '[service]\nunits = ["shop"]\n'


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
        (f"disk_gib = 4\n{SERVICE}", "`directories`", True),
        (f'disk_gib = 4\n{SERVICE}directories = ["/var/lib/shop"]', "`directories`", False),
        (SERVICE, "`directories`", False),
        ('frontend = "internal"', "Deny rule", True),
        (f'subnet = "{SUBNET}"', "Deny rule", True),
        ("", "Deny rule", False),
    ],
)
def test_plan_command_names_settings_that_do_less_than_they_seem(
    tmp_path, settings, subject, is_named
):
    config = tmp_path / "cluster.toml"
    config.write_text(settings)
    result = CliRunner().invoke(plan_command, [f"--config={config}"], catch_exceptions=False)
    assert result.exit_code == 0, result.output
    assert (subject in result.output) == is_named
