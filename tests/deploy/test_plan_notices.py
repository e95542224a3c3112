"""Test the advice that `plan` prints below its tables."""

from click.testing import CliRunner

from deploy.cli.plan import plan_command


def test_plan_command_warns_about_needrestart_unless_os_patching_is_scheduled():
    assert "patch_window" in CliRunner().invoke(plan_command, []).output
    result = CliRunner().invoke(plan_command, ["--patch-window=Sun 02:00"])
    assert result.exit_code == 0
    assert "patch_window" not in result.output
