"""Test that `logs` recognizes how the installer of a `[service]` reports a failed setup script."""

from types import SimpleNamespace

import pytest

from agent.util.refusal import RefusalError, format_refusal
from agent.version.install import installer
from tests.support.journal import parse_unit_output


def test_logs_command_recognizes_failed_setup_script(tmp_path, monkeypatch):
    (tmp_path / "etc/bootstrap/installer").mkdir(parents=True)
    (tmp_path / "etc/passwd").touch()
    (tmp_path / "etc/group").touch()
    (tmp_path / "prepare.sh").write_text("#!/bin/sh\nexit 3\n")
    (tmp_path / "prepare.sh").chmod(0o755)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(installer, "ROOT", tmp_path)
    with pytest.raises(RefusalError) as refusal:
        installer.run_operator_script(SimpleNamespace(script="prepare.sh", keep_running=None))
    entries = parse_unit_output("setup.service", format_refusal(refusal.value))
    assert entries[-1].failed_unit == "setup.service"
