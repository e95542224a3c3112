"""How `publish` ends after its version has failed. test_rollout_verdicts.py has the times."""

import contextlib
import json
import os
import pty
import sys
import time
from pathlib import Path

import pytest

from agent.util.reason import Reason
from deploy.operations.change import failed_version
from deploy.root_command import root_command
from tests.deploy import test_strict_publish
from tests.deploy.support import fake_cluster, fake_nodes
from tests.deploy.test_logs import fail, say
from tests.support.messages import assert_names

pytestmark = pytest.mark.slow

cluster = fake_cluster.cluster
project = test_strict_publish.project
OLD = "aaaaaaaa"
ERROR = "error: no access with the password hunter2"
CLEAR_MARK = 'active-passive shell active -- psql -c "DELETE FROM migrate_once.marks"'
RECOVERY_LINK = "docs/recipes.md#if-a-migration-fails"


@pytest.fixture
def fail_with(project, fake_program, tmp_path, monkeypatch):
    """Return a function that makes each version fail on node2, with these lines of a unit."""
    monkeypatch.setattr(failed_version, "JOURNAL_TIMEOUT_SECONDS", 40)  # The machine may be busy.
    with Path("cluster.toml").open("a") as config:
        config.write("period_seconds = 2\ncluster_port = 80\n")

    def prepare(unit, *lines):
        def report(name):
            if not project.version:
                return {"application": OLD}
            message = f"version {project.version} failed on node2: {unit} failed or exited"
            due = Reason("application_failed", message, node="node2", version=project.version)
            return {"application": "" if name == "node2" else OLD, "application_due": due}

        project.overrides = report
        entries = [*(say(unit, line) for line in lines), fail(unit)]
        with (tmp_path / "journal").open("w") as file:
            for index, entry in reversed(list(enumerate(entries))):
                position = {"__REALTIME_TIMESTAMP": int(time.time()) * 10**6 + index}
                print(json.dumps(entry | position | {"__CURSOR": index}), file=file)
        fake_program("ssh", f"cd '{tmp_path}'; touch called; cat journal")

    return prepare


def publish_in_terminal(cluster):
    reader, writer = pty.openpty()
    with pytest.MonkeyPatch.context() as patch, os.fdopen(writer, "w") as terminal:
        patch.setattr(sys, "stdout", terminal)
        patch.setenv("TERM", "dumb")
        patch.setenv(fake_nodes.CLUSTER_ENV_VAR, str(cluster.state))
        assert root_command.main(["publish", "--config=cluster.toml"], standalone_mode=False) == 1
    output = b""
    with contextlib.suppress(OSError):  # Linux ends the output of a closed terminal with EIO.
        while chunk := os.read(reader, 4096):
            output += chunk
    os.close(reader)
    return output.decode()


def test_terminal_gets_the_error_of_the_unit(cluster, fail_with):
    fail_with("web.service", "Starting.", ERROR)
    screen = publish_in_terminal(cluster)
    assert_names(
        screen, f"node2 web.service: {ERROR}", f"The old version {OLD}", "active-passive publish"
    )


def test_refused_login_changes_nothing_else(cluster, fail_with, fake_program):
    fail_with("web.service", ERROR)
    fake_program("ssh", "exit 255")
    assert_names(publish_in_terminal(cluster), f"The old version {OLD}", "logs node2")


@pytest.mark.parametrize("options", [(), ("--json",)])
def test_pipeline_gets_no_line_of_the_journal(project, fail_with, tmp_path, options):
    fail_with("web.service", ERROR)
    assert "hunter2" not in project.publish(*options, code=1)
    assert not (tmp_path / "called").exists()


def test_neither_publish_nor_status_advises_publishing_after_a_failed_migration(project, fail_with):
    fail_with("migrate.service")
    for output in (project.publish(code=1), project.cluster.run("status", "--verbose").output):
        assert RECOVERY_LINK in output
        assert "active-passive publish" not in " ".join(output.split())


def test_journal_reveals_a_migration_in_a_unit_of_any_name(cluster, fail_with):
    fail_with("web.service", "error: The migration has failed. Clear the mark:", CLEAR_MARK)
    screen = publish_in_terminal(cluster)
    assert_names(screen, CLEAR_MARK, RECOVERY_LINK)
    assert "active-passive publish" not in screen
