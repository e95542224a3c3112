"""Check the rules of the script `migrate-once`, with SQLite as the database.

tests/lab/test_migrations.py runs the script with PostgreSQL and MariaDB.
"""

import os
import re
import shutil
import subprocess

import pytest

from tests.docs.support.documents import DOCS_DIR
from tests.docs.support.examples import find_unit_errors
from tests.support.builds import write_tree
from tests.support.messages import assert_names

PART_DIR = DOCS_DIR / "applications/parts/migrate"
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
    """A directory with a build and a database, in which the script runs."""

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

    def install(self, files):
        """Replace the build, and return its ID."""
        shutil.rmtree(self.directory / "build", ignore_errors=True)
        write_tree(self.directory / "build", files)
        assert self.call("identify", "build").returncode == 0
        return (self.directory / "id").read_text()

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
    node.install({"app": "first"})
    return node


def test_old_build_starts_without_its_tool_after_a_new_build_has_failed(node):
    assert node.migrate().returncode == 0
    node.install({"app": "second"})
    assert node.migrate("exit 3").returncode == 1
    node.install({"app": "first"})
    assert node.migrate().returncode == 0
    assert node.count_runs() == 2


def test_start_does_not_read_the_build(node):
    node.migrate()
    shutil.rmtree(node.directory / "build")
    assert node.migrate().returncode == 0
    assert node.count_runs() == 1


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


def test_changed_build_runs_after_a_failure_but_a_changed_command_does_not(node):
    node.migrate("exit 3")
    assert node.migrate(": --verbose").returncode == 1
    assert node.count_runs() == 1
    node.install({"app": "corrected"})
    assert node.migrate().returncode == 0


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


def test_id_changes_with_any_file_name_or_link_but_not_with_python_caches(node):
    build = {"app": "a", "vendor/django/0001.py": "b", "current": "-> app"}
    builds = [
        build,
        build | {"vendor/django/0001.py": "c"},
        build | {"vendor/django/0002 new.py": ""},
        build | {"current": "-> vendor"},
        {"renamed": "a", "vendor/django/0001.py": "b", "current": "-> app"},
    ]
    assert len(set(map(node.install, builds))) == len(builds)
    assert node.install(build | {"__pycache__/app.pyc": "d", "uploads": None}) == node.install(
        build
    )


def test_wrong_path_of_the_build_is_refused_and_leaves_no_old_id(node):
    result = node.call("identify", "build", "biuld")
    assert result.returncode == 2
    assert_names(result.stderr, "biuld")
    result = node.migrate()
    assert result.returncode == 2
    assert_names(result.stderr, "migrate-once identify")


@pytest.mark.parametrize(
    ("path", "is_accepted"), [(".", True), ("..", True), ("build", True), ("../node-2", False)]
)
def test_id_of_a_path_that_is_unrelated_to_the_working_directory_is_refused(
    tmp_path, path, is_accepted
):
    write_tree(tmp_path, {"node/build/app": "", "node-2/settings": ""})
    node = Node(tmp_path / "node")
    assert node.call("identify", path).returncode == 0
    assert node.migrate().returncode == (0 if is_accepted else 2)
    assert node.count_runs() == is_accepted


def test_missing_program_is_refused_and_leaves_no_mark(node):
    result = node.call("run", "/opt/missing")
    assert result.returncode == 2
    assert_names(result.stderr, "/opt/missing", "migrate.service")
    assert node.migrate().returncode == 0


@pytest.mark.parametrize("name", ["mariadb", "postgresql"])
def test_migration_unit_passes_systemd_analyze(name):
    _, messages = find_unit_errors("migrate.service", PART_DIR / name)
    assert [message for message in messages if "once is not executable" not in message] == []
