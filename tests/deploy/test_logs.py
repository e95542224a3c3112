"""Test that `logs` ends with the error, given a journal that a fake `ssh` provides."""

import json
import textwrap

import pytest

from deploy.cli.shell import logs_command
from tests.deploy.support import fake_nodes
from tests.support.messages import assert_names

cluster = fake_nodes.cluster


def say(unit, message):
    return {"_SYSTEMD_UNIT": unit, "MESSAGE": message}


def fail(unit):
    return say("init.scope", f"{unit}: Failed.") | {"UNIT": unit, "UNIT_RESULT": "exit-code"}


@pytest.mark.parametrize(
    "lines",
    [
        ["SyntaxError: shared_bufers", "Goodbye."],
        ["I do not know shared_bufers."],
        [
            'LOG:  unrecognized configuration parameter "shared_bufers"',
            'FATAL:  configuration file "x.conf" contains errors',
            "pg_ctl: could not start server",
            "Examine the log output.",
        ],
    ],
)
def test_cause_is_on_last_screen_despite_its_consequences(cluster, fake_program, tmp_path, lines):
    entries = [say("setup.service", "policy-rc.d denied execution of start.")]
    entries += [*(say("db.service", line) for line in lines), fail("db.service")]
    for attempt in range(100):
        entries += [say("web.service", f"error {attempt}: no database"), fail("web.service")]
    journal = tmp_path / "journal"
    with journal.open("w") as file:
        for index, entry in enumerate(entries):
            print(json.dumps(entry | {"__REALTIME_TIMESTAMP": index, "__CURSOR": index}), file=file)
    fake_program("ssh", f"cat '{journal}'")
    output = cluster.run(logs_command, "node2").output
    rows = [row for line in output.splitlines() for row in textwrap.wrap(line, 80)]
    last_screen = " ".join(rows[-23:])
    assert "shared_bufers" in last_screen
    assert "policy-rc.d" not in last_screen


def test_summary_has_the_line_that_continues_an_error(cluster, fake_program, tmp_path):
    entries = [say("web.service", "A request.") for _ in range(50)]
    entries += [
        say("migrate.service", "error: It has failed. Clear the mark:"),
        say("web.service", "A request."),
        say("migrate.service", "psql -c DELETE"),
        fail("migrate.service"),
    ]
    journal = tmp_path / "journal"
    with journal.open("w") as file:
        for index, entry in enumerate(entries):
            print(json.dumps(entry | {"__REALTIME_TIMESTAMP": index, "__CURSOR": index}), file=file)
    fake_program("ssh", f"cat '{journal}'")
    summary = cluster.run(logs_command, "node2").output.partition("The latest errors")[2]
    assert "psql -c DELETE" in summary
    assert "A request" not in summary


def test_failed_write_leads_to_the_missing_entry(cluster, fake_program, tmp_path):
    entries = [
        say("wiki.service", "open /opt/wiki/uploads/1: read-only file system"),
        say("loader.service", "open /etc/bootstrap/term: read-only file system"),
    ]
    fields = {"__REALTIME_TIMESTAMP": 1, "__CURSOR": 1}
    journal = tmp_path / "journal"
    journal.write_text("".join(f"{json.dumps(entry | fields)}\n" for entry in entries))
    fake_program("ssh", f"cat '{journal}'")
    advice = cluster.run(logs_command, "node2").output.partition("\n\n")[2]
    assert_names(advice, "wiki.service", "/opt/wiki/uploads/1", "`local_directories`")
    assert "loader" not in advice
