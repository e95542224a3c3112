"""`azure prove` where no machine has to boot: what it asks the resource manager, and how it ends.

tests/lab/test_prove.py has the rest.
"""

import json
import os
import pickle
import re
import shlex
import signal
import time
from dataclasses import replace

import pytest

from agent.util.json_codec import to_json
from deploy.azure import client
from deploy.azure.client import AzureTarget
from deploy.cli.azure import create_plain_console
from deploy.cluster.settings import load_settings
from deploy.operations.drill_report import DrillMove
from deploy.prove import arm_checks, failover_checks, node_checks
from deploy.prove.checks import CLUSTER_CHECKS, CREATION_CHECK, DELETION_CHECK
from deploy.prove.client import NO_RESPONDER
from deploy.prove.report import VERDICT_DIFFERENT, VERDICT_EXPECTED, VERDICT_SKIPPED, Redactor
from deploy.prove.run import CheckRunner, run_checks_and_clean_up
from deploy.prove.temporary_cluster import TemporaryCluster, plan_temporary_cluster
from deploy.status.fetch import load_cluster_endpoints
from tests.azure.support.fake_azure.azure import SUBSCRIPTION
from tests.azure.support.fake_azure.model import Fault
from tests.azure.support.helpers import mutations
from tests.azure.support.prove import find_row, verdict
from tests.azure.test_faults import Nth, deletes, puts
from tests.deploy.support.fake_nodes import NODES
from tests.deploy.support.fake_nodes import cluster as sites  # noqa: F401 - a fixture
from tests.support.http_server import Page


@pytest.fixture
def record(operator, tmp_path, monkeypatch):
    """Of a cluster that is yet to be made, by this process."""
    for name, value in operator.environment.items():
        monkeypatch.setenv(name, value)
    operator.settings(tags={"owner": "Jane Doe"})
    place = AzureTarget(SUBSCRIPTION, operator.azure.url, operator.azure.url)
    given = load_settings(operator.folder / "cluster.toml", {})
    cluster = plan_temporary_cluster(place, given, create_plain_console(), tmp_path)
    return CheckRunner(cluster, tmp_path / "page.html")


@pytest.mark.long  # it waits, so that no busy machine is as late
def test_a_web_site_that_takes_its_first_file_late_is_noticed(record, operator, monkeypatch):
    monkeypatch.setattr(arm_checks, "FIRST_UPLOAD_LIMIT_SECONDS", 40)
    operator.azure.web_site_seconds = 41
    assert verdict(record, CREATION_CHECK) == VERDICT_EXPECTED
    assert verdict(record, find_row("first file")) == VERDICT_DIFFERENT


def test_nothing_is_asked_of_a_cluster_that_could_not_be_made(record, operator):
    secret = f"Jane Doe may not do this in {SUBSCRIPTION}."
    fault = Fault(puts("virtualMachines"), "fails", times=9, code="AllocationFailed")
    fault.message = secret
    operator.azure.faults.append(fault)
    assert verdict(record, CREATION_CHECK) == VERDICT_DIFFERENT
    assert record.results[-1].observed == "Azure refused it: AllocationFailed"
    assert {verdict(record, check) for check in CLUSTER_CHECKS} == {VERDICT_SKIPPED}
    assert verdict(record, DELETION_CHECK) == VERDICT_EXPECTED
    assert operator.azure.groups == {}


def test_no_machine_is_restarted_if_none_is_active(record):
    assert verdict(record, CREATION_CHECK) == VERDICT_EXPECTED
    assert verdict(record, find_row("restarted at Azure")) == VERDICT_DIFFERENT
    assert record.results[-1].observed == "nobody was active before"


def test_what_azure_does_not_delete_is_noticed(record, operator):
    assert verdict(record, CREATION_CHECK) == VERDICT_EXPECTED
    operator.azure.faults.append(Fault(deletes, "fails", code="ScopeLocked", message="Locked."))
    assert verdict(record, DELETION_CHECK) == VERDICT_DIFFERENT
    assert not record.is_deleted


def test_a_load_balancer_that_waits_longer_on_purpose_breaks_no_promise_of_the_nodes():
    path = [("node1", ""), ("node2", "")]
    move = DrillMove("node1 switched off", "node2", "", "", 60.0, [], 9.5, path)
    told = {"cluster": "", "began": "", "ended": "", "signed_by": "", "version": "", "answered": {}}
    limits = {"clients_limit_seconds": 18.3, "nodes_limit_seconds": 13.3}
    counts = {"answers_of_two": 0, "questions": 1, "is_as_before": True, "load_balancer": ""}
    answer = {"moves": [to_json(move)], "is_passed": False, **told, **limits, **counts}
    assert failover_checks.parse_node_only_report(answer).has_passed
    words = "clients waited 60.0 s; the load balancer followed 50.5 s late"
    assert failover_checks.describe_drill(answer, set()) == words
    slow = answer | {"nodes_limit_seconds": 9.0}
    assert not failover_checks.parse_node_only_report(slow).has_passed
    assert failover_checks.describe_drill(slow, set()) == f"{words}; no node was active for 9.5 s"
    back = answer | {"moves": [to_json(replace(move, active_nodes=[*path, ("node1", "")]))]}
    assert not failover_checks.parse_node_only_report(back).has_passed
    assert "the role moved from node1 to node2 to node1" in failover_checks.describe_drill(
        back, set()
    )


# ---------------------------------------------------------------- nodes that are pages alone


@pytest.fixture
def seen(
    record,
    sites,  # noqa: F811 - as above
    monkeypatch,
):
    """The cluster is there, and web servers of this machine stand for its nodes."""
    monkeypatch.setattr(
        TemporaryCluster, "endpoints", property(lambda _: load_cluster_endpoints(sites.state))
    )
    monkeypatch.setattr(node_checks, "PAGE_READY_TIMEOUT_SECONDS", 0)
    assert verdict(record, CREATION_CHECK) == VERDICT_EXPECTED
    begin_anew(sites)
    return sites


@pytest.fixture
def is_noticed(record, monkeypatch):
    """Whether a check comes to that verdict. It waits in vain for a short time only."""

    def found(check, expected):
        with monkeypatch.context() as shorter:
            if expected == VERDICT_DIFFERENT:
                shorter.setattr(node_checks, "SERVING_LIMIT_SECONDS", 3)
                shorter.setattr(failover_checks, "HANDOVER_LIMIT_SECONDS", 2)
            return verdict(record, check) == expected

    return found


def begin_anew(web):
    for name in NODES:
        shown(web, name)
    web.serve("node1")


def shown(web, name, *, active="node1", **changed):
    """A node's pages as they are of a cluster on Azure."""
    number = NODES.index(name)
    known = {"private_ip": f"10.0.0.{4 + number}", "zone": str(number + 1), "term": 1}
    known["peers"] = {peer: {"sees": True} for peer in NODES if peer != name}
    web.says(name, "active" if name == active else "passive", **known | changed)
    inside(web, name)


def inside(web, name, **changed):
    """What the node says that only it can know."""
    known = {"events_seconds": 290, "late_seconds": dict.fromkeys("1234", 0.31)}
    known |= {"disk": "/dev/sdc", "reserved": 1}
    known |= {"late_writes": {"EBADE": 9}} if name != "node1" else {}
    web.nodes[name].pages["/prove.json"] = Page(json.dumps(known | changed))


def another_probe(azure):
    probes = azure.body_of("loadBalancers", "loadBalancer")["properties"]["probes"]
    probes[0]["properties"]["intervalInSeconds"] = 15


def page(name, **changed):
    """A node's own page says something else."""
    return lambda _, web, __: shown(web, name, **changed)


def note(name, **changed):
    """What only the node can know is something else."""
    return lambda _, web, __: inside(web, name, **changed)


FAULTS = [
    # A word of the question, and what is wrong then
    ("fetch its release", lambda azure, *_: azure.web_files.pop("bootstrap/release.json")),
    (
        "zone of its own",
        lambda azure, *_: azure.body_of("virtualMachines", "node2").update(zones=["1"]),
    ),
    ("second `azure up`", lambda azure, *_: another_probe(azure)),
    ("clients served", page("node1", active="")),
    ("its own name", page("node1", zone="3")),
    ("reach each other", page("node3", peers={"node2": {"sees": False}})),
    ("new connections", lambda _, web, __: web.serve("node2")),  # which is passive
    ("stayed open", lambda _, __, cluster: cluster.persistent_responders.append(NO_RESPONDER)),
    ("told what Azure", note("node2", events_seconds=900)),
    ("told what Azure", note("node2", events_seconds=None)),
    ("begin its runs", note("node2", late_seconds=dict.fromkeys("1234", 0.9))),
    ("shared disk", note("node2", late_writes={"EBADE": 9, "taken": 1})),
    ("shared disk", lambda _, web, __: [inside(web, name, reserved=7) for name in NODES]),
    ("shared disk", note("node3", reserved=None, disk="Azure has not attached it")),
]


def test_a_check_notices_what_it_is_about(record, operator, seen, is_noticed):
    azure, cluster = operator.azure, record.cluster
    cluster.persistent_responders = ["node1"] * 3
    for word, breaks in FAULTS:
        kept = pickle.dumps((azure.resources, azure.accounts))
        cluster.created_at = time.monotonic()
        assert is_noticed(find_row(word), VERDICT_EXPECTED), record.results[-1]
        breaks(azure, seen, cluster)
        assert is_noticed(find_row(word), VERDICT_DIFFERENT), record.results[-1]
        assert record.results[-1].raw, "it failed, and noticed nothing"
        azure.resources, azure.accounts = pickle.loads(kept)  # noqa: S301 - our own
        begin_anew(seen)


MACHINE = re.compile("/(virtualMachines|networkInterfaces)/")


def moved(web):
    """Another node is active."""
    for name in NODES:
        shown(web, name, active="node2")
    web.serve("node2")


def test_a_check_notices_what_a_request_does_to_nodes(
    record, azures_address, seen, is_noticed, monkeypatch
):
    """What a request does to them as a rule, and then what it must not do."""
    for word, method, *effects in (
        ("changes a tag", "PUT", lambda _: None, moved),
        ("restarted at Azure", "POST", moved, lambda _: None),
        ("was deleted", "DELETE", lambda _: None, lambda web: web.nodes["node3"].pages.clear()),
    ):
        settings = record.cluster.settings
        for effect, expected in zip(effects, (VERDICT_EXPECTED, VERDICT_DIFFERENT), strict=True):
            begin_anew(seen)
            record.cluster.settings = settings
            monkeypatch.setattr(failover_checks, "EXTRA_TAG", f"proved={len(record.results)}")
            azures_address.azure.gate = lambda request, method=method, effect=effect: (
                effect(seen) if request.method == method and MACHINE.search(request.path) else None
            )
            assert is_noticed(find_row(word), expected), record.results[-1]
            assert record.results[-1].raw, "it failed, and noticed nothing"


# ---------------------------------------------------------------- how it ends


def removal(output):
    """The command that deletes everything, as it was printed, without the program."""
    line = next(line for line in output.splitlines() if " azure down " in line)
    words = shlex.split(line)
    return words[words.index("azure") :]


@pytest.mark.parametrize(
    ("number", "what"),
    [(1, "kill"), (1, "kill after"), *((number, "kill after") for number in (9, 17, 25))],
)
def test_after_kill_9_the_command_that_it_printed_first_deletes_everything(operator, number, what):
    operator.azure.operation_seconds = 0.1
    operator.azure.faults.append(Fault(Nth(number), what))
    killed = operator.run("prove", "--yes")
    assert killed.code in (-signal.SIGKILL, 255), (
        killed.output
    )  # 255: Python can't tell how it ended
    operator.deploy(*removal(killed.output)).done()
    assert operator.azure.snapshot()["groups"] == {}


def test_ctrl_c_deletes_everything(operator):
    operator.azure.operation_seconds = 1
    process, output = operator.start("prove", "--yes", "--page", "page.html")
    while len(mutations(operator.azure)) < 5:
        assert process.is_alive(), output.read_text()
        time.sleep(0.02)
    os.kill(process.pid, signal.SIGINT)
    process.join(300)
    assert process.exitcode == 1, output.read_text()
    assert operator.azure.snapshot()["groups"] == {}
    assert "1 as expected, 1 not asked." in output.read_text()
    assert "Does Azure delete all of it?" in (output.parent / "page.html").read_text()


def test_a_network_that_is_lost_leaves_the_command_that_deletes_everything(
    record, operator, monkeypatch, capsys
):
    monkeypatch.setattr(client, "MAX_RETRIES", 0)
    azure, is_first = operator.azure, puts("virtualMachines")
    # But for the sign-in, which would try for half a minute.
    lost = Fault(lambda request: "/subscriptions/" in request.path, "cut", times=10**9)
    azure.gate = lambda request: azure.faults.append(lost) if is_first(request) else None
    run_checks_and_clean_up(record)
    azure.faults, azure.gate = [], lambda _: None
    assert azure.snapshot()["groups"]
    last = capsys.readouterr().out.partition("NOT everything is deleted")[2]
    assert operator.deploy(*removal(last)).code == 0
    assert azure.snapshot()["groups"] == {}


def test_what_can_not_be_deleted_comes_with_the_command_that_does_it(operator):
    operator.azure.faults += [
        Fault(puts("virtualMachines"), "fails", times=9),
        Fault(deletes, "fails", code="ScopeLocked", message="Locked."),
    ]
    outcome = operator.run("prove", "--yes")
    assert outcome.code == 1
    last = outcome.output.partition("NOT everything is deleted")[2]
    assert operator.deploy(*removal(last)).code == 0
    assert operator.azure.snapshot()["groups"] == {}


def test_who_says_no_has_made_nothing(operator):
    outcome = operator.run("prove", typed="n\n")
    assert outcome.code == 130, outcome.output
    assert "powerOff/action" in outcome.output
    assert removal(outcome.output)
    assert mutations(operator.azure) == []
    assert not [*operator.folder.glob("prove-*")]


# ---------------------------------------------------------------- what anybody may read


def test_the_page_and_the_raw_answers_name_nobody(record, operator):
    for word in ("first file", "fetch its release", "zone of its own", "second `azure up`"):
        verdict(record, CREATION_CHECK if not record.results else find_row(word))
    another_probe(operator.azure)
    verdict(record, find_row("second `azure up`"))
    text = record.report_file.read_text() + record.json_file.read_text()
    endpoints = record.cluster.state.read_azure_endpoints()
    secrets = {SUBSCRIPTION, "Jane Doe", record.cluster.settings.name, endpoints["storage_account"]}
    secrets |= {operator.azure.url, str(operator.folder)}
    assert [secret for secret in secrets if secret.lower() in text.lower()] == []
    assert re.findall(r"\d+\.\d+\.\d+\.\d+", text) == []


def test_names_are_replaced_wherever_they_stand():
    clean = Redactor(["jane"])
    one, other = "203.0.113.7", "198.51.100.4"
    said = {
        "at": f"{one} and {other}, {one} again",
        f"http://{one}/x": "C:\\Users\\jane\\key, /home/jane/.ssh/id",
        "key": "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIN7r0v4m3xkPz0Jm2m8cQwq6k1Yd jane@home",
        "id": f"/subscriptions/{SUBSCRIPTION}/resourceGroups/x, {SUBSCRIPTION}",
        "tags": {"owner": "me"},
        "seconds": 5,
    }
    assert clean.redact_json(said) == {
        "at": "ADDRESS-1 and ADDRESS-2, ADDRESS-1 again",
        "SITE-1": "FILE-1, FILE-2",
        "key": "KEY-1 PERSON-1",
        "id": "ID-1, ID-2",
        "seconds": 5,
    }
