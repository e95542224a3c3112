"""Test the advice that `plan` prints below its tables."""

import re

import pytest
from click.testing import CliRunner

from deploy.cli.plan import plan_command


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
    ready = ["--patch-window=Sun 02:00", "--notify=https://example.com", "--cluster-port=8001"]
    output = CliRunner().invoke(plan_command, [*ready, option], catch_exceptions=False).output
    assert re.findall(r"^- .*?`(\w+)`", output, re.MULTILINE) == gaps
