"""Run the units, scripts and SQL statements that the pages about services show or link to."""

import os
import re
import sqlite3
import subprocess

import pytest

from agent.service.systemd import ACTIVE_TARGET
from tests.docs.support.documents import CHECKOUT, read_document
from tests.docs.support.examples import extract_units, find_unit_errors, list_examples
from tests.support.unit_file import Unit

SCRIPTS_PAGE = "docs/setup-scripts.md"


@pytest.fixture
def examples_dir(tmp_path):
    """Return a directory that contains all example files."""
    for name, text in list_examples().items():
        (tmp_path / name).write_text(text)
    return tmp_path


@pytest.mark.parametrize("name", extract_units())
def test_example_unit_passes_systemd_analyze(name, examples_dir):
    _, messages = find_unit_errors(name, examples_dir, CHECKOUT / "systemd")
    expected_message = "/etc/init.d/ledger is not executable"  # The example's program is made up.
    assert [message for message in messages if expected_message not in message] == []


@pytest.mark.parametrize("name", extract_units())
def test_example_unit_starts_and_stops_with_active_target(name):
    unit = Unit(extract_units()[name])
    assert ACTIVE_TARGET in unit["Unit"]["PartOf"].split()
    if "Install" in unit:
        assert ACTIVE_TARGET in unit["Install"]["WantedBy"].split()
    else:
        assert f"`systemctl add-wants {ACTIVE_TARGET} {name}`" in read_document(SCRIPTS_PAGE)


@pytest.mark.parametrize(
    ("free_kb", "exit_code", "output"),
    [(200_000, 0, ""), (90_000, 1, "only 90000 kB free in /var/lib\n")],
    ids=["enough space", "low space"],
)
def test_example_health_check_fails_only_on_low_disk_space(
    free_kb, exit_code, output, examples_dir
):
    fake_df = examples_dir / "df"
    fake_df.write_text(f"#!/bin/sh\necho Avail\necho {free_kb}\n")
    fake_df.chmod(0o755)
    env = os.environ | {"PATH": f"{examples_dir}:{os.environ['PATH']}"}
    command = ["sh", str(examples_dir / "space.sh")]
    result = subprocess.run(command, check=False, capture_output=True, text=True, env=env)
    assert result.returncode == exit_code
    assert result.stdout == output


@pytest.mark.slow
def test_example_readiness_loop_waits_until_service_responds_or_exits(tmp_path):
    (script,) = re.findall("`/bin/sh -c '(until .*)'`", read_document(SCRIPTS_PAGE))
    ready_flag = tmp_path / "ready"
    fake_curl = tmp_path / "curl"
    fake_curl.write_text(f"#!/bin/sh\n[ -e {ready_flag} ]\n")
    fake_curl.chmod(0o755)

    def start_loop(service):
        env = {"PATH": f"{tmp_path}:{os.environ['PATH']}", "MAINPID": str(service.pid)}
        return subprocess.Popen(["sh", "-c", script], env=env, stderr=subprocess.DEVNULL)

    with subprocess.Popen(["sleep", "60"]) as service:
        loop = start_loop(service)
        with pytest.raises(subprocess.TimeoutExpired):
            loop.wait(2)
        service.kill()
        service.wait()
        assert loop.wait(9) != 0
        ready_flag.touch()
        assert start_loop(service).wait(9) == 0


def test_example_fencing_sql_rejects_writes_with_older_term():
    database = sqlite3.connect(":memory:")
    database.executescript(list_examples()["fence.sql"])
    statement = list_examples()["write.sql"]
    terms = (5, 5, 9, 5, 8, 9, 10)
    changed_rows = [database.execute(statement, {"term": term}).rowcount for term in terms]
    assert changed_rows == [1, 1, 1, 0, 0, 1, 1]
