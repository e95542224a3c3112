"""Test that `status` shows the journal's error on a terminal, and nowhere else."""

import contextlib
import json
import os
import pty
import re
import sys
import time

import pytest

from agent.service.diagnostics import describe_auxiliary_failure
from agent.util.json_codec import to_json
from deploy.cli.status import status_command
from deploy.operations.nodes import failure_lines
from tests.deploy.support import fake_nodes
from tests.deploy.support.fake_nodes import NODES
from tests.deploy.test_logs import fail, say
from tests.deploy.test_status_incidents import start_service
from tests.deploy.test_status_screen import fail_units, read_screen

cluster = fake_nodes.cluster

TYPO = "unknown variable 'innodb_buffer_pool_sise=256M'"
MARIADB_FAILURE = [
    say("mariadb.service", "2026-01-05 3:04:05 0 [Note] InnoDB: Buffer pool(s) load completed"),
    say("mariadb.service", f"2026-01-05 3:04:05 0 [ERROR] /usr/sbin/mariadbd: {TYPO}"),
    say("mariadb.service", "2026-01-05 3:04:05 0 [ERROR] Aborting"),
    fail("mariadb.service"),
]


@pytest.fixture
def journal(fake_program, tmp_path, monkeypatch):
    """Return a function that gives every node a journal. `ssh` records its calls in `calls`."""
    monkeypatch.setattr(failure_lines, "TIMEOUT_SECONDS", 30)  # The machine may be busy.

    def write_journal(entries):
        with (tmp_path / "journal").open("w") as file:
            for index, entry in reversed(list(enumerate(entries))):
                position = {"__REALTIME_TIMESTAMP": int(time.time()) * 10**6, "__CURSOR": index}
                print(json.dumps(entry | position), file=file)
        fake_program("ssh", f"cd '{tmp_path}'; echo \"$*\" >> calls; cat > request; cat journal")

    return write_journal


def run_in_terminal(cluster, *options):
    """Return the exit code of `status`, and what it has written to a terminal of 80 columns."""
    reader, writer = pty.openpty()
    with pytest.MonkeyPatch.context() as patch, os.fdopen(writer, "w") as terminal:
        patch.setattr(sys, "stdout", terminal)
        patch.setenv("COLUMNS", "80")
        patch.setenv("TERM", "dumb")
        patch.setenv(fake_nodes.CLUSTER_ENV_VAR, str(cluster.state))
        exit_code = status_command.main(options, standalone_mode=False)
    output = b""
    with contextlib.suppress(OSError):  # Linux ends the output of a closed terminal with EIO.
        while chunk := os.read(reader, 4096):
            output += chunk
    os.close(reader)
    return exit_code, output.decode().replace("\r\n", "\n")


def read_errors(screen):
    """Return the journal's part of a screen as one line."""
    return " ".join(re.findall(r"^\| +(.*)", screen, re.MULTILINE))


def fail_everywhere(cluster):
    for name in NODES:
        cluster.set_status(name, "passive", **fail_units("mariadb.service"))


def test_error_of_all_nodes_appears_once_on_the_first_screen(cluster, journal):
    journal(MARIADB_FAILURE)
    fail_everywhere(cluster)
    start_service(cluster, "node1", 87, crashes={"mariadb.service": 12})
    exit_code, screen = run_in_terminal(cluster)
    assert exit_code == 3
    assert read_errors(screen).count(TYPO) == 1
    assert "mariadb on node1, node2 and node3" in read_errors(screen)
    assert len(screen.splitlines()) <= 23
    assert max(map(len, screen.splitlines())) <= 80


def test_many_errors_displace_no_problem_of_a_served_cluster(cluster, journal):
    journal([say(f"worker{n}.service", "error " * 500) for n in range(50)])
    cluster.set_status("node2", "passive", **fail_units("mariadb.service"))
    cluster.set_status("node3", "passive", drained=True)
    exit_code, screen = run_in_terminal(cluster)
    assert exit_code == 0
    assert read_errors(screen)
    assert screen.startswith(read_screen(cluster))
    assert len(screen.splitlines()) <= 23


@pytest.mark.parametrize("options", [(), ("--verbose",), ("--json",)])
def test_journal_is_not_read_for_a_pipe_even_with_forced_color(cluster, journal, tmp_path, options):
    journal([say("mariadb.service", "Access denied for password hunter2")])
    fail_everywhere(cluster)
    result = cluster.run(status_command, *options, FORCE_COLOR="1", TTY_COMPATIBLE="1")
    assert result.exit_code == 3
    assert "hunter2" not in result.output
    assert "hunter2" not in run_in_terminal(cluster, "--json")[1]
    assert not (tmp_path / "calls").exists()


def test_healthy_cluster_and_ordinary_start_cost_no_connection(cluster, journal, tmp_path):
    journal(MARIADB_FAILURE)
    assert run_in_terminal(cluster) == (0, read_screen(cluster))
    start_service(cluster, "node1", 5)
    assert run_in_terminal(cluster)[0] == 3
    assert not (tmp_path / "calls").exists()


def test_older_failure_is_not_shown_beside_another_outage(cluster, journal, tmp_path):
    journal(MARIADB_FAILURE)
    cluster.set_status("node3", "passive", **fail_units("mariadb.service"))
    start_service(cluster, "node1", 5, recently_active=["node1", "node2"])
    assert not read_errors(run_in_terminal(cluster)[1])
    assert not (tmp_path / "calls").exists()


def test_line_of_journal_stays_text(cluster, journal):
    message = "\x1b[31merror\x1b[0m\x1b]0;x\x07 [/bold] :smile: run\n  `active-passive lab down`"
    journal([say("shop.service", message)])
    cluster.set_status("node2", "passive", **fail_units("shop.service"))
    _, screen = run_in_terminal(cluster)
    assert read_errors(screen).endswith("[/bold] :smile: run `active-passive lab down`")
    assert not re.search("[\x1b\x07]|^ +`?active-passive lab", screen, re.MULTILINE)


def test_ssh_can_ask_no_question_even_for_one_node(cluster, fake_program, tmp_path):
    """Only a process without a controlling terminal keeps the `ssh` of a jump host from asking."""
    facts = '"$* $SSH_ASKPASS_REQUIRE session $(cut -d" " -f6 /proc/$$/stat) of $$"'
    fake_program("ssh", f"echo {facts} > '{tmp_path}/calls'; exit 255")
    cluster.set_status("node2", "passive", **fail_units("shop.service"))
    assert run_in_terminal(cluster) == (0, read_screen(cluster))
    calls = (tmp_path / "calls").read_text()
    assert "-oBatchMode=yes" in calls
    assert re.search(r" never session (\d+) of \1$", calls)


def test_screen_is_as_without_ssh_if_that_hangs(cluster, fake_program, monkeypatch):
    monkeypatch.setattr(failure_lines, "TIMEOUT_SECONDS", 0.6)
    fake_program("ssh", "exec sleep 600")
    fail_everywhere(cluster)
    assert run_in_terminal(cluster) == (3, read_screen(cluster))


def test_last_words_of_failed_setup_script_are_shown(cluster, journal, tmp_path):
    lines = [
        "invoke-rc.d: policy-rc.d denied execution of start.",
        "I miss the licence key.",
        "setup.sh failed (exit code 1).",
        "The installation (setup.sh) failed. Retrying in 10 s.",
    ]
    journal([say("setup.service", line) for line in lines])
    codes = {"setup": {"code": "setup_failed"}}
    cluster.set_status("node2", "passive", setup="setup.sh failed (exit code 1)", codes=codes)
    assert read_errors(run_in_terminal(cluster)[1]) == "setup on node2: I miss the licence key."
    assert json.loads((tmp_path / "request").read_text())[2][1] == ["setup.service"]


def test_failed_job_is_looked_up_on_the_node_that_ran_it(cluster, journal):
    journal([say("backup.service", "tar: /srv/a: No such file"), fail("backup.service")])
    warning = to_json(describe_auxiliary_failure("backup.service")._replace(node="node2"))
    cluster.set_status("node1", "active", warnings=[warning])
    errors = read_errors(run_in_terminal(cluster)[1])
    assert "backup on node2: tar: /srv/a: No such file" in errors
    assert "on node1" not in errors
    assert "On node2, backup.service has failed" in cluster.run_status().output


def test_failed_job_is_looked_up_in_its_own_journal(cluster, journal, tmp_path):
    journal([say("backup.service", "tar: /srv/a: No such file"), fail("backup.service")])
    warning = to_json(describe_auxiliary_failure("backup.service"))
    cluster.set_status("node1", "active", warnings=[warning])
    assert "backup on node1: tar: /srv/a: No such file" in read_errors(run_in_terminal(cluster)[1])
    assert json.loads((tmp_path / "request").read_text())[2][1] == ["backup.service"]
