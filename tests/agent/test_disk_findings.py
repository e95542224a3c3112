"""Test the file in which disk.py passes its findings to the agent."""

import subprocess
from subprocess import PIPE

import pytest

from agent.disk.findings import (
    DiskFinding,
    PromotionFailure,
    format_disk_findings,
    read_disk_findings,
)
from agent.util.process_scan import describe_processes, find_processes


def test_findings_are_read_as_they_were_written(tmp_path):
    findings = tuple(DiskFinding("code", "größe", "`rm`", kind) for kind in PromotionFailure)
    (tmp_path / "findings").write_text(format_disk_findings(findings))
    assert read_disk_findings(tmp_path / "findings") == findings


@pytest.mark.parametrize(
    "content", [None, b"", b"\xff", b"7", b"[7]", b'[{"code": "x"}]', b"[" * 10**5], ids=range(7)
)
def test_missing_or_damaged_file_has_no_findings(tmp_path, content):
    if content is not None:
        (tmp_path / "findings").write_bytes(content)
    assert read_disk_findings(tmp_path / "findings") == ()


def test_name_of_a_process_cannot_control_the_terminal():
    script = r"printf '\033[2Jowned' > /proc/$$/comm; echo; read -r _"
    with subprocess.Popen(["sh", "-c", script], stdin=PIPE, stdout=PIPE) as process:
        process.stdout.readline()
        description = describe_processes(find_processes(lambda pid: pid == process.pid))
    assert description.startswith("?[2Jowned")
