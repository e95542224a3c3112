"""Tests for reading the result of a job's run from the journal.

tests/lab/test_job_results.py has the real journal.
"""

import pytest

from agent.service.job_journal import find_good_runs
from agent.service.service_status import UnclearRun
from tests.agent.support.fake_systemd import write_program
from tests.support.job_journal import ENTRIES_BY_KIND_OF_RUN, format_journal

JOB = "backup.service"
RUN = UnclearRun(JOB, service_started_at=100, ended_at=200, counts_for=(JOB,))
GOOD_KINDS = [kind for kind in ENTRIES_BY_KIND_OF_RUN if kind.startswith("good")]
OTHER_KINDS = [kind for kind in ENTRIES_BY_KIND_OF_RUN if kind not in GOOD_KINDS]


@pytest.fixture
def has_succeeded(tmp_path, monkeypatch):
    """Return a function that says whether the agent finds a good run in journalctl's output."""
    monkeypatch.setenv("PATH", str(tmp_path), prepend=":")

    def read_journal(output, exit_code=0):
        (tmp_path / "output").write_text(output)
        write_program(tmp_path / "journalctl", f"cat {tmp_path / 'output'}; exit {exit_code}")
        return JOB in find_good_runs([RUN])

    return read_journal


@pytest.mark.parametrize("kind", GOOD_KINDS)
def test_good_run_counts_although_the_next_one_has_begun(has_succeeded, kind):
    assert has_succeeded(format_journal(("failed", 150), (kind, 200), ("running", 200)))


@pytest.mark.parametrize("kind", OTHER_KINDS)
def test_other_run_is_no_success(has_succeeded, kind):
    assert not has_succeeded(format_journal(("failed", 150), (kind, 200), ("running", 200)))


@pytest.mark.parametrize("kind", ["stopped", "skipped by ExecCondition="])
def test_good_run_counts_although_the_next_one_had_no_result(has_succeeded, kind):
    assert has_succeeded(format_journal(("failed", 150), ("good", 199), (kind, 200)))


@pytest.mark.parametrize(
    "runs",
    [
        [("good", 150), ("failed", 200)],
        [("good", 150), ("failed", 160), ("stopped", 200)],
        [("good", 50), ("stopped", 200)],
        [("good", 150), ("running", 300)],
        [],
    ],
    ids=["failure", "failure and stop", "earlier term", "journal lacks the last end", "empty"],
)
def test_outdated_success_does_not_count(has_succeeded, runs):
    assert not has_succeeded(format_journal(*runs))


@pytest.mark.parametrize(
    ("output", "exit_code"), [("", 1), ("secret", 0), ('["secret"]', 0), ('{"a": "secret"}', 0)]
)
def test_unreadable_journal_is_no_success_and_is_logged(has_succeeded, caplog, output, exit_code):
    caplog.set_level("WARNING")
    assert not has_succeeded(format_journal(("good", 200)) + output, exit_code)
    assert JOB in caplog.text
    assert "secret" not in caplog.text
