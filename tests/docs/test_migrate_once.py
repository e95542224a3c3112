"""Check the rules of the script `migrate-once`, with SQLite as the database.

tests/lab/test_migrations.py runs the script with PostgreSQL and MariaDB.
"""

import os
import re
import subprocess

import pytest

from agent.version.install.units import BUILD_ID_PATH
from tests.docs.support.examples import find_unit_errors
from tests.docs.support.migration_recipe import PART_DIR
from tests.support.builds import write_tree
from tests.support.messages import assert_names

SQL_CLIENT = """\
import sqlite3, sys
database = sqlite3.connect(":memory:", isolation_level=None)
database.execute("ATTACH 'marks.db' AS migrate_once")
for row in database.execute(sys.argv[1]):
    print(*row)
"""
CREATE_MARKS = re.search(
    r"CREATE TABLE[^;]+", (PART_DIR / "postgresql/create-database.sql").read_text()
)[0]


class Node:
    """A directory with a build's ID and a database, in which the script runs."""

    def __init__(self, directory):
        self.directory = directory
        self.client = "python3 -IS client.py"  # The script splits this at each space.
        write_tree(directory, {"client.py": SQL_CLIENT, "runs": ""})
        subprocess.run([*self.client.split(), CREATE_MARKS], cwd=directory, check=True)

    def call(self, *arguments):
        settings = {"SQL_CLIENT": self.client, "ADMIN_SQL_CLIENT": self.client}
        return subprocess.run(
            [PART_DIR / "migrate-once", *arguments],
            cwd=self.directory,
            env=os.environ | settings | {"BUILD_ID_FILE": "id"},
            capture_output=True,
            text=True,
            check=False,
        )

    def install(self, build):
        (self.directory / "id").write_text(f"{build}\n")

    def add_mark(self, build, state, begun_at):
        statement = "INSERT INTO migrate_once.marks VALUES " + repr((build, "", state, begun_at))  # noqa: S608
        subprocess.run([*self.client.split(), statement], cwd=self.directory, check=True)

    def migrate(self, script=":"):
        return self.call("run", "sh", "-c", f"echo >> runs; {script}")

    def count_runs(self):
        return len((self.directory / "runs").read_text())

    def clear_mark(self, result):
        """Run the command that a failure has printed."""
        command = result.stderr.partition("active-passive shell active -- ")[2]
        subprocess.run(["sh", "-c", command], cwd=self.directory, check=True)


@pytest.fixture
def node(tmp_path):
    node = Node(tmp_path)
    node.install("first")
    return node


def test_old_build_starts_without_its_tool_after_a_new_build_has_failed(node):
    assert node.migrate().returncode == 0
    node.install("second")
    assert node.migrate("exit 3").returncode == 1
    node.install("first")
    assert node.migrate().returncode == 0
    assert node.count_runs() == 2


@pytest.mark.parametrize(
    ("failure", "exit_code"),
    [
        pytest.param("exit 3", 1, id="error"),
        pytest.param("kill -TERM $$", 1, id="tool is killed"),
        pytest.param("kill -TERM $PPID", 1, id="tool exits with 0 in a stop"),
        pytest.param("kill -KILL $PPID", -9, id="crash"),
    ],
)
def test_unfinished_migration_runs_again_only_after_its_mark_is_cleared(node, failure, exit_code):
    script = f"[ -e repaired ] || {failure}"
    assert node.migrate(script).returncode == exit_code
    (node.directory / "repaired").touch()
    refusal = node.migrate(script)
    assert refusal.returncode == 1
    assert node.count_runs() == 1
    node.clear_mark(refusal)
    assert node.migrate(script).returncode == 0
    assert node.count_runs() == 2


def test_failure_shows_the_error_of_the_tool_and_the_command_that_clears_the_mark(node):
    failure = node.migrate("echo duplicate key >&2; exit 3")
    assert "duplicate key" in failure.stderr
    node.clear_mark(failure)
    assert node.migrate().returncode == 0


@pytest.mark.parametrize("failure", ["exit 3", "kill -KILL $PPID"])
def test_no_other_build_or_command_runs_until_the_mark_is_cleared(node, failure):
    node.migrate(failure)
    assert node.migrate(": --verbose").returncode == 1
    node.install("unrelated")
    refusal = node.migrate()
    assert refusal.returncode == 1
    assert node.count_runs() == 1
    node.clear_mark(refusal)
    assert node.migrate().returncode == 0
    assert node.count_runs() == 2


def test_command_for_an_earlier_failure_does_not_clear_a_later_one(node):
    earlier = node.migrate("exit 3")
    node.clear_mark(earlier)
    node.install("second")
    node.migrate("exit 3")
    node.clear_mark(earlier)
    assert node.migrate().returncode == 1


def test_mark_that_0_17_1_has_left_before_a_success_stops_only_its_own_build(node):
    node.add_mark("failed", "begun", "2026-01-01 10:00:00")
    node.add_mark("corrected", "done", "2026-01-01 11:00:00")
    assert node.migrate().returncode == 0
    node.install("failed")
    assert node.migrate().returncode == 1


def test_one_command_clears_all_marks_that_0_17_1_has_left_since_the_last_success(node):
    node.add_mark("serving", "done", "2026-01-01 10:00:00")
    node.add_mark("failed", "begun", "2026-01-01 10:00:00")
    node.add_mark("repeated", "begun", "2026-01-01 12:00:00")
    refusal = node.migrate()
    assert_names(refusal.stderr, "'failed'", "'repeated'")
    node.clear_mark(refusal)
    assert node.migrate().returncode == 0


def test_failure_counts_although_the_clock_was_set_back(node):
    node.add_mark("serving", "done", "2999-01-01 10:00:00")
    node.migrate("exit 3")
    node.install("unrelated")
    assert node.migrate().returncode == 1
    assert node.count_runs() == 1


def test_each_command_of_a_unit_runs_once(node):
    for script in (": migrate", ": seed") * 2:
        assert node.migrate(script).returncode == 0
    assert node.count_runs() == 2


@pytest.mark.parametrize("failure", ["exit 1", "kill -TERM $$"])
def test_tool_does_not_run_if_the_marks_cannot_be_read(node, failure):
    write_tree(node.directory, {"broken.sh": failure})
    node.client = "sh broken.sh"
    assert node.migrate().returncode == 1
    assert node.count_runs() == 0


def test_tool_does_not_run_without_the_id_that_the_installer_writes(node):
    assert BUILD_ID_PATH in (PART_DIR / "migrate-once").read_text()
    (node.directory / "id").unlink()
    assert node.migrate().returncode == 2
    assert node.count_runs() == 0


def test_setup_script_that_still_calls_identify_succeeds(node):
    assert node.call("identify", "/opt/billing").returncode == 0


def test_missing_program_is_refused_and_leaves_no_mark(node):
    result = node.call("run", "/opt/missing")
    assert result.returncode == 2
    assert_names(result.stderr, "/opt/missing", "migrate.service")
    assert node.migrate().returncode == 0


@pytest.mark.parametrize("name", ["mariadb", "postgresql"])
def test_migration_unit_passes_systemd_analyze(name):
    _, messages = find_unit_errors("migrate.service", PART_DIR / name)
    assert [message for message in messages if "once is not executable" not in message] == []
