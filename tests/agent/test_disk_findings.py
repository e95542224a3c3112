"""Test the file in which disk.py passes its findings to the agent."""

import pytest

from agent.disk.findings import (
    DiskFinding,
    PromotionFailure,
    format_disk_findings,
    read_disk_findings,
)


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
