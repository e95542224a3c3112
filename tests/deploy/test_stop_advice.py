"""Until a stop is completely undone, the only advice about it is `stop` or `start`."""

import json
import re

import pytest

from agent.service.diagnostics import HOLD_WARNING, describe_manual_stop
from agent.util.json_codec import to_json
from agent.util.node_warning import NodeWarning
from agent.util.reason import Reason
from deploy.cli.check import check_command
from deploy.cli.status import history_command
from deploy.operations.check.merged_output import CheckFinding
from tests.deploy.support import fake_nodes
from tests.deploy.support.fake_nodes import NODES
from tests.deploy.test_status_screen import (
    DISK_FULL,
    fail_units,
    list_commands,
    read_headline,
    read_status,
    stay_passive,
    stop_service,
)
from tests.support.http_server import Page
from tests.support.messages import assert_names

cluster = fake_nodes.cluster

UNITS = ("app.service", "db.service", "service-check.service")
RECORD = {"node": "node1", "drained": NODES[1:], "held": NODES}
FORBIDDEN_ADVICE = re.compile("undrain|switchover|reset-failed|systemctl start|failover is in")
LAST_START_FAILED = NodeWarning(
    "last_start_failed",
    "the service was failing when the node was last active",
    "try the node again with `active-passive switchover --to node1`",
)


class Phases:
    """Sets the nodes' status as it is in each phase of a stop, with node1 as the data's node."""

    def __init__(self, cluster, *, lacks_record):
        self.cluster = cluster
        self.lacks_record = lacks_record

    def list_fields(self, *, is_held, record=RECORD):
        fields = {"units": UNITS, "held_by_stop": is_held}
        return fields if self.lacks_record else fields | {"stop": record}

    def hold_standby(self, name, record=RECORD):
        fields = stay_passive("an operator drained the node", code="drained")
        fields |= self.list_fields(is_held=True, record=record)
        self.cluster.set_status(name, "passive", drained=True, stopped_units=UNITS, **fields)

    def held(self, stopped_units=UNITS, **fields):
        warning = describe_manual_stop(stopped_units) if self.lacks_record else HOLD_WARNING
        fields |= self.list_fields(is_held=True) | {"warnings": [to_json(warning)]}
        stop_service(self.cluster, UNITS[0], stopped_units=stopped_units, **fields)
        self.hold_standby("node2")
        self.hold_standby("node3")
        self.cluster.balancer.pages.clear()

    def database_alone(self):
        self.held(stopped_units=("app.service", "service-check.service"))

    def mount_lost(self):
        self.held(failed_units=["active-disk.service"])

    def node_lost(self):
        self.held()
        self.cluster.nodes["node1"].pages.clear()

    def no_quorum(self):
        self.node_lost()
        self.cluster.nodes["node2"].pages.clear()

    def fail_start(self, **fields):
        self.held()
        self.cluster.set_status("node1", "passive", **fields, **self.list_fields(is_held=False))

    def start_failed(self):
        self.fail_start(**fail_units("db.service"))

    def start_timed_out(self):
        self.fail_start(**stay_passive("the last service start timed out", code="late_start"))

    def start_crashed(self):
        self.fail_start(warnings=[to_json(LAST_START_FAILED)])

    def recovered(self):
        self.held()
        fields = self.list_fields(is_held=False)
        self.cluster.set_status(
            "node1", "active", no_failover=Reason("no_failover", "All are drained"), **fields
        )
        self.cluster.serve("node1")

    def started_by_a_job(self):
        self.held()
        self.cluster.set_status("node1", "active", **self.list_fields(is_held=True))
        self.cluster.serve("node1")

    def one_node_held(self):
        record = {"drained": ["node3"], "held": ["node3"]}
        fields = self.list_fields(is_held=False, record=record)
        self.cluster.set_status("node1", "active", **fields)
        self.cluster.set_status("node2", "passive", **fields)
        self.hold_standby("node3", record)


@pytest.fixture(params=[False, True], ids=["recorded", "no record"])
def phases(cluster, request):
    return Phases(cluster, lacks_record=request.param)


@pytest.mark.parametrize(
    ("phase", "headline", "commands", "exit_code"),
    [
        ("held", "Clients are NOT served, because the service is stopped", ["start"], 3),
        ("database_alone", "The service is stopped", ["start"], 3),
        ("mount_lost", "Clients are NOT served", ["stop", "start"], 3),
        ("node_lost", "node1 had the data", ["stop", "start"], 3),
        ("no_quorum", "Clients are NOT served", [], 3),
        ("start_failed", "Clients are NOT served. db.service failed", ["stop", "start"], 3),
        ("start_timed_out", "Clients are NOT served", ["stop", "start"], 3),
        ("start_crashed", "Clients are NOT served", ["stop", "start"], 3),
        ("recovered", "No standby can take over", ["start"], 0),
        ("started_by_a_job", "No standby can take over", ["stop", "start"], 0),
        ("one_node_held", "Clients are served", ["start"], 0),
    ],
)
def test_status_advises_only_stop_or_start(phases, phase, headline, commands, exit_code):
    cluster = phases.cluster
    getattr(phases, phase)()
    assert read_headline(cluster).startswith(headline)
    assert [each for each in list_commands(cluster) if each in ("stop", "start")] == commands
    result = cluster.run_status("--verbose")
    assert result.exit_code == exit_code
    text = " ".join(result.output.split())
    assert not FORBIDDEN_ADVICE.search(text.replace("systemctl start loader", "")), text
    assert "operator stopped" not in text
    assert "operator has started" not in text


def test_unfinished_restore_is_to_be_repeated_or_undone(cluster, phases):
    phases.held(backup={"restore_unfinished": True})
    assert list_commands(cluster) == ["restore --undo"]


def test_failed_start_after_a_restore_offers_its_undoing(cluster):
    phases = Phases(cluster, lacks_record=False)
    record = RECORD | {"restore": "restore-1"}
    phases.hold_standby("node2", record)
    phases.hold_standby("node3", record)
    fields = fail_units("db.service") | phases.list_fields(is_held=False, record=record)
    cluster.set_status("node1", "passive", **fields)
    cluster.balancer.pages.clear()
    assert list_commands(cluster)[-1] == "restore --undo"


def test_failed_start_leads_to_the_log_of_its_own_node(cluster, phases):
    phases.start_failed()
    assert [each for each in list_commands(cluster) if each.startswith("logs")] == ["logs node1"]


def test_advice_for_another_fault_stays(cluster, phases):
    phases.fail_start(**fail_units("db.service"), warnings=[DISK_FULL])
    assert_names(read_status(cluster), DISK_FULL["message"][1:], "active-passive stop")


def test_own_drain_is_advised_on_again_after_the_stop(cluster, phases):
    phases.one_node_held()
    cluster.set_status("node2", "passive", drained=True, units=UNITS, held_by_stop=False)
    assert read_headline(cluster).startswith("No standby can take over")
    assert list_commands(cluster)[0] == "start"
    cluster.set_status("node3", "passive")
    cluster.set_status("node1", "active")
    assert list_commands(cluster) == ["undrain node2"]


def test_status_names_a_correction_that_was_published_after_a_failed_start(cluster):
    phases = Phases(cluster, lacks_record=False)
    phases.held()
    fields = phases.list_fields(is_held=False, record=RECORD | {"version": "3-good"})
    cluster.set_status("node1", "passive", **fail_units("db.service"), **fields)
    assert_names(read_status(cluster), "3-good", "active-passive stop")


@pytest.mark.parametrize(
    ("phase", "commands"),
    [
        ("held", ["start"]),
        ("start_failed", ["status", "stop", "start"]),
        ("recovered", ["start"]),
        ("one_node_held", ["start"]),
    ],
)
def test_check_fails_until_the_stop_is_undone(cluster, phases, phase, commands, monkeypatch):
    def check_node(_access, name):
        if name == "node1" and phase == "held" and phases.lacks_record:
            return False, [CheckFinding(str(describe_manual_stop(UNITS)), is_problem=True)]
        return True, []

    monkeypatch.setattr("deploy.cli.check.run_node_check", check_node)
    monkeypatch.setattr("deploy.cli.check.compare_nodes", lambda *_: [])
    getattr(phases, phase)()
    result = cluster.run(check_command)
    assert result.exit_code == 2
    assert re.findall(r"`active-passive (\w+)`", result.output.splitlines()[0]) == commands
    assert not FORBIDDEN_ADVICE.search(result.output)


def test_history_names_stop_and_start(cluster):
    def log(name, *entries):
        lines = [
            json.dumps({"at": f"2099-01-01T00:{at}Z", "event": event, "node": name, **fields})
            for at, event, fields in entries
        ]
        cluster.nodes[name].pages["/history.jsonl"] = Page("\n".join(lines))

    leaving = {"reason": {"code": "gave_up", "cause": {"code": "leaving"}}}
    log(
        "node1",
        ("00:00", "role", {"active": "node1", "term": 1}),
        ("01:00", "stop", {}),
        ("09:00", "role", {"term": 1, "reason": "the agent is shutting down", "codes": leaving}),
        ("09:03", "start", {}),
        ("09:06", "role", {"active": "node1", "term": 2}),
    )
    log("node2", ("00:58", "stop", {}), ("09:15", "start", {}))
    output = cluster.run(history_command).output
    assert re.findall(r"00:(\d\d:\d\d)Z: `(\w+)`", output) == [
        ("00:58", "stop"),
        ("09:03", "start"),
    ]
    assert "shutting down" not in output
