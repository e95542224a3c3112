"""`status` and `watch` against real web servers on 127.0.0.x that stand for the nodes."""

import json
import re
import socket
import time
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

import pytest
from click.testing import CliRunner

from deploy.cli.roles import describe_nodes_in_backoff, is_expected_node_active
from deploy.cli.status import status_command, watch_command
from deploy.cluster.nodes_info import read_nodes_info
from deploy.cluster.settings import Settings
from deploy.release.edit import build_first_release
from deploy.status import fetch
from deploy.status.cluster_view import (
    ClusterView,
    DemoWrites,
    describe_view_changes,
    fetch_cluster_view,
    poll_cluster_views,
)
from deploy.status.fetch import FETCH_TIMEOUT_SECONDS, fetch_url, load_cluster_endpoints
from deploy.util.checkout import DEFAULT_NODES_FILE
from tests.agent.support.fake_clock import LONG
from tests.support.http_server import (
    NOT_FOUND,
    SILENT,
    Page,
    Site,
    make_status_page,
    open_web_servers,
)

NODES = ("node1", "node2", "node3")


def nodes_info(public_ip):
    """The lab's `nodes_info.json` with the nodes at 11, 12 and 13 of a network of loopback's."""
    found = read_nodes_info(DEFAULT_NODES_FILE)
    for number, name in enumerate(NODES, 11):
        found[name]["public_ip"] = public_ip.format(number)
    return json.dumps(found)


STATS = """# pxname,svname,status,check_status,check_code
nodes,FRONTEND,OPEN,,
nodes,node1,UP,L7OK,200
nodes,node2,DOWN,L7STS,404
nodes,node3,DOWN,L4TOUT,
nodes,BACKEND,UP,,
"""


@dataclass(frozen=True)
class Sites:
    """Three nodes and a load balancer that answer, and the state folder that names them."""

    state: Path
    nodes: dict[str, Site]
    balancer: Site

    def says(self, node, role, **fields):
        """The node writes this status, and has a probe if and only if it is active."""
        pages = self.nodes[node].pages
        pages["/status.json"] = make_status_page(node, role, **fields)
        pages.pop("/probe.html", None)
        if role == "active":
            pages["/probe.html"] = Page()

    def endpoints(self, **changed):
        """Other values in the cluster's endpoints.json."""
        path = self.state / "endpoints.json"
        path.write_text(json.dumps(json.loads(path.read_text()) | changed))

    def serve(self, node):
        self.balancer.pages["/status.json"] = make_status_page(node, "active")

    def status(self, *options, columns=120):
        return self.run(status_command, *options, columns=columns)

    def view(self):
        return json.loads(self.status("--json").output)

    def run(self, command, *options, columns=120, **env):
        arguments = ["--cluster", str(self.state), *options]
        env = {"COLUMNS": str(columns), "FORCE_COLOR": "", "TTY_COMPATIBLE": "", **env}
        return CliRunner().invoke(command, arguments, env=env)


@contextmanager
def open_sites(state, monkeypatch):
    """Web servers without pages, and a state folder that names them."""
    with open_web_servers() as web:
        balancer = web.site("127.0.0.1")
        nodes = {name: web.site(f"127.0.0.{number}") for number, name in enumerate(NODES, 11)}
        monkeypatch.setattr(fetch, "HTTP_PORT", web.port)
        monkeypatch.setitem(
            fetch_url.__kwdefaults__, "timeout_seconds", LONG
        )  # a busy one answers late
        (state / "nodes_info.json").write_text(nodes_info("127.0.0.{}"))
        urls = {"load_balancer": balancer.url, "load_balancer_stats": f"{balancer.url}/stats;csv"}
        (state / "endpoints.json").write_text(json.dumps(urls))
        yield Sites(state, nodes, balancer)


@pytest.fixture
def cluster(tmp_path, monkeypatch):
    """node1 is active and served, node2 and node3 are passive; all ran three seconds ago."""
    with open_sites(tmp_path, monkeypatch) as made:
        made.serve("node1")
        for name in NODES:
            made.says(name, "active" if name == "node1" else "passive")
        yield made


# ---- The verdict and the exit code


def give_up_the_role(cluster):
    cluster.says("node1", "passive", reason="node1 is passive: node2 comes first")
    waits = "node2 comes first, and waits for node3's votes to expire, 7 s"
    cluster.says("node2", "passive", reason=waits)


def lose_node1(cluster):
    cluster.nodes["node1"].pages.clear()
    for name in ("node2", "node3"):
        cluster.says(name, "passive", reason=f"{name} is passive: node1 is active")


def lose_majority(cluster):
    for name in ("node1", "node2"):
        cluster.nodes[name].pages.clear()


def cut_all_off(cluster):
    """But for node2, which node3 sees."""
    for name in NODES:
        peers = {other: {"sees": False} for other in NODES if other != name}
        if name == "node3":
            peers["node2"] = {"sees": True}
        cluster.says(name, "passive", reason=f"{name} sees no majority: 0 of", peers=peers)


def forward_tcp(cluster):
    """An application answers behind the load balancer: only a connection can be asked for."""
    cluster.endpoints(load_balancer=cluster.balancer.url.replace("http:", "tcp:"))


def forward_tcp_to_a_node_that_is_down(cluster):
    forward_tcp(cluster)
    cluster.balancer.pages["/stats;csv"] = Page(STATS.replace("node1,UP", "node1,DOWN"))


def reach_another_machine(cluster):
    """Where the operator is, an internal load balancer's address is somebody else's."""
    cluster.balancer.pages.clear()
    cluster.endpoints(frontend="internal")


FAILED = "its service failed: app.service; the next try is in 8 s"
LATE = "node2 tries, but its service was not there after 9 s: app.service; the disk is full"


def start_slowly(cluster):
    """As node2 says it, and the others hear it from there."""
    for name in NODES:
        cluster.says(name, "passive", outage=f"Nobody is active: {LATE}")


VERDICTS = {
    "a node is active and served": (lambda _: None, "served", ["node1"]),
    "another one is served": (lambda it: it.serve("node2"), "unserved", ["node1", "node2"]),
    "nobody is served": (
        lambda it: it.balancer.pages.update({"/status.json": Page("", 503)}),
        "unserved",
        ["node1", "503"],
    ),
    "two are active": (
        lambda it: it.says("node2", "active"),
        "disagreement",
        ["TWO NODES", "node1, node2"],
    ),
    "one that calls itself passive answers 200": (
        lambda it: it.nodes["node3"].pages.update({"/probe.html": Page()}),
        "disagreement",
        ["node1, node3"],
    ),
    "the preferred node waits for a vote": (
        lambda it: it.says("node1", "passive", reason="node3 promised its vote for 12 s more"),
        "nobody",
        ["node1", "node3 promised its vote for 12 s more"],
    ),
    "another one waits for votes": (give_up_the_role, "nobody", ["node3's votes to expire, 7 s"]),
    "the others wait for a lost node": (lose_node1, "nobody", ["node1", "lost", "lease"]),
    "no majority reports": (lose_majority, "nobody", ["1 of 3"]),
    "no majority sees each other": (
        cut_all_off,
        "nobody",
        ["node1 can't see node2 and node3;", "node3 can't see node1."],
    ),
    "an application takes connections": (forward_tcp, "served", ["node1"]),
    "no application does": (
        lambda it: it.endpoints(load_balancer="tcp://127.0.0.1:1"),
        "unserved",
        ["port 1: refuses connections"],
    ),
    "the load balancer's check fails": (forward_tcp_to_a_node_that_is_down, "unserved", ["down"]),
    "nobody can ask for UDP": (
        lambda it: it.endpoints(load_balancer="udp://127.0.0.1:1"),
        "served",
        ["UDP"],
    ),
    "an internal load balancer is not reached": (
        lambda it: it.endpoints(load_balancer="http://127.0.0.1:1", frontend="internal"),
        "unserved",
        ["ask from there"],
    ),
    "its service has failed": (
        lambda it: it.says("node1", "active", outage=f"node1 is active, but {FAILED}"),
        "unserved",
        [FAILED, "`sudo journalctl -u app.service`"],
    ),
    "the service of a node of 0.4.0 has failed": (
        lambda it: it.says("node1", "active", unfit="its service failed: app.service"),
        "unserved",
        ["node1 is active, but its service failed: app.service"],
    ),
    "a service is on its way": (start_slowly, "nobody", [LATE, "`sudo journalctl -u app.service`"]),
    "its name is none": (
        lambda it: it.endpoints(load_balancer="http://a..b"),
        "unserved",
        ["the load balancer serves nobody (no proper answer"],
    ),
    "another machine has its address": (reach_another_machine, "unserved", ["ask from there"]),
}


@pytest.mark.parametrize("case", VERDICTS)
def test_status_says_how_the_cluster_is_and_ends_with_that_exit_code(case, cluster):
    change, verdict, words = VERDICTS[case]
    change(cluster)
    view, result = cluster.view(), cluster.status()
    assert view["verdict"] == verdict
    assert [each for each in words if each not in view["sentence"]] == []
    assert view["sentence"] in " ".join(result.output.split())
    assert result.exit_code == (0 if verdict == "served" else 3)


def test_azures_load_balancer_that_serves_nobody_has_its_probes_looked_for_first(cluster):
    hint = "168.63.129.16"  # a firewall may drop what comes from there
    cluster.balancer.pages.clear()
    assert hint not in cluster.view()["sentence"]  # the lab's HAProxy tells what its probes find
    (cluster.state / "endpoints.json").write_text(
        json.dumps({"load_balancer": cluster.balancer.url})
    )
    assert hint in cluster.view()["sentence"]
    cluster.serve("node2")
    assert hint not in cluster.view()["sentence"]


FAILS = "its service failed: app.service"
NEW_FAILS = "its new application failed: its service did not start: app.service"
SETUP_FAILS = "setup.sh failed (exit code 3)"
CHECK_FAILS = "its health check disk failed (no end in 5 s)"
HELD = {"held": 7, "effective": 7, "waits_for": []}
SHOWN = [
    ({"unfit": FAILS}, f"node2: {FAILS}. See why there:\n  `sudo journalctl -u app.service`"),
    ({"unfit": FAILS}, "\n  `sudo systemctl reset-failed app.service`"),
    (
        {"unfit": NEW_FAILS},
        f"node2: {NEW_FAILS}. See why there:\n  `sudo journalctl -u app.service`",
    ),
    ({"setup": "it has not succeeded yet"}, "node2: setup: it has not succeeded yet"),
    # What a failed program printed is on no page.
    (
        {"setup": SETUP_FAILS},
        f"{SETUP_FAILS}:\n  `sudo cat /etc/bootstrap/setup.said` there shows its last line\n",
    ),
    (
        {"unfit": CHECK_FAILS},
        f"{CHECK_FAILS}:\n  `sudo cat /run/bootstrap/health.said` there shows its last line\n",
    ),
    (
        {"release": HELD | {"asked": "drain node1", "signed_by": "alice@desk"}},
        "Release 7: drain node1, signed by alice@desk.",
    ),
]


@pytest.mark.parametrize(("says", "line"), SHOWN)
def test_what_a_node_says_is_shown_with_what_to_type_there(cluster, says, line):
    cluster.says("node2", "passive", **says)
    assert line in cluster.status().output


def test_a_service_that_fails_everywhere_is_named_with_what_shows_why(cluster):
    cluster.says("node1", "passive", unfit="its service failed: counter.service")
    rests = "node2 leaves the role to others: it lost the role once (its service did not start:"
    cluster.says("node2", "passive", reason=f"{rests} counter.service), and rests for 9 s more")
    cluster.says("node3", "passive", unfit="its service failed: counter.service")
    result = cluster.status()
    assert "\n  `sudo journalctl -u counter.service`" in result.output  # a line to be copied
    assert result.output.count("\n  `sudo systemctl reset-failed counter.service`") == 1
    cluster.says("node3", "passive", reason="node3 comes first, and waits for votes")
    assert "node3 comes first" in cluster.view()["sentence"]


def test_a_node_whose_clock_is_wrong_is_named(cluster):
    assert "its clock" not in cluster.status().output
    page = make_status_page("node2", "passive", clock_seconds=-7200)
    cluster.nodes["node2"].pages["/status.json"] = page
    said = " ".join(cluster.status().output.split())
    assert re.search("node2: its clock is 7[12][09][0-9] s behind the others'", said), said
    assert said.count("its clock") == 1


def test_a_node_that_restarts_after_updates_has_no_new_agent(cluster):
    release = {"held": 1, "effective": 1, "waits_for": [], "proven": False}
    cluster.says("node2", "passive", release=release)
    assert "new agent" in cluster.status().output
    cluster.says("node2", "passive", release=release, updates="restarts after updates")
    assert "new agent" not in cluster.status().output


def test_whoever_lets_a_node_be_active_that_rests_is_told_so_and_does_not_wait(cluster):
    cluster.says("node1", "passive", resting_seconds=600)
    cluster.says("node2", "active", resting_seconds=600)
    release = build_first_release(
        Settings(), read_nodes_info(DEFAULT_NODES_FILE), b"agent", "", cluster="lab"
    )
    view = fetch_cluster_view(load_cluster_endpoints(cluster.state))
    assert is_expected_node_active(view, release)
    (note,) = describe_nodes_in_backoff(view, release)
    assert "10 min" in note
    assert "`switchover --to node1`" in note
    release = release._replace(drained=["node1"])
    assert [*describe_nodes_in_backoff(view, release)] == []
    cluster.says("node1", "passive")
    assert is_expected_node_active(
        fetch_cluster_view(load_cluster_endpoints(cluster.state)), release
    )


def test_nobody_waits_for_a_node_that_leaves_the_role_for_long(cluster: Sites) -> None:
    cluster.says("node2", "active")
    release = build_first_release(
        Settings(), read_nodes_info(DEFAULT_NODES_FILE), b"agent", "", cluster="lab"
    )
    lasting = ["stopped_by_hand", "unit_not_enabled", "service_failed", "late_start"]
    for code, is_over in [("other_first", False), *((code, True) for code in lasting)]:
        reason = {"code": "leaves_role", "cause": {"code": code}}
        cluster.says("node1", "passive", reason="It says why.", codes={"reason": reason})
        assert (
            is_expected_node_active(
                fetch_cluster_view(load_cluster_endpoints(cluster.state)), release
            )
            == is_over
        )


# ---- Unknown counts against


PROBE, STATUS = "/probe.html", "/status.json"
LOOKS = {"period_seconds": 20, "look_seconds": 2, "fresh_seconds": 4.8}

UNKNOWN = {
    "it has not looked for as long as its news is fresh": (
        {STATUS: make_status_page("node1", "active", age_seconds=7, **LOOKS)},
        "`journalctl -u 'loader.*'`",
    ),
    "it is from before there were looks and has not run for 1.45 periods": (
        {STATUS: make_status_page("node1", "active", age_seconds=31, period_seconds=20)},
        "its last look was 3",
    ),
    "it is from before there were looks, and its period is short": (
        {STATUS: make_status_page("node1", "active", age_seconds=5, period_seconds=2)},
        "its last look was",
    ),
    "its probe has expired": (
        {PROBE: Page("forbidden", 403)},
        "it says active, its probe: answer 403",
    ),
    "its probe redirects": (
        {PROBE: Page("", 302, headers={"Location": "/status.json"})},
        "it says active, its probe: answer 302",
    ),
    "its status is missing": (
        {STATUS: Page("not found", 404)},
        "its probe answers 200, but status.json: answer 404",
    ),
    "its status is garbage": ({STATUS: Page("<html>")}, "cannot be read"),
    "its status is half written": ({STATUS: Page('{"node": "node1", ')}, "cannot be read"),
    "its status is a list": ({STATUS: Page("[]")}, "cannot be read"),
    "its status nests without end": ({STATUS: Page("[" * 60_000)}, "cannot be read"),
    "its status names no time": (
        {STATUS: Page('{"node": "node1", "role": "active", "reason": "x"}')},
        "cannot be read",
    ),
    "its status has a time without a zone": (
        {STATUS: make_status_page("node1", "active", at="2026-11-22T17:00:20")},
        "cannot be read",
    ),
    "its role is another word": (
        {STATUS: make_status_page("node1", "leader")},
        "names no role",
    ),
    "its status is huge": ({STATUS: Page("x" * 10_000_000)}, "of more than 64 KB"),
    "another node answers at its address": (
        {STATUS: make_status_page("node3", "active")},
        "node3 answers at its address",
    ),
    "its clock was set back after the look": (
        {STATUS: make_status_page("node1", "active", age_seconds=-300)},
        "in the future",
    ),
}


@pytest.mark.parametrize(("pages", "words"), UNKNOWN.values(), ids=UNKNOWN)
def test_a_node_is_not_called_active_when(pages, words, cluster):
    cluster.nodes["node1"].pages |= pages
    view = cluster.view()
    assert view["nodes"][0]["role"] == "unknown"
    assert words in view["nodes"][0]["reason"]
    assert view["active"] is None
    result = cluster.status()
    assert "ACTIVE" not in result.output
    assert result.exit_code == 3


def test_news_of_one_look_a_run_is_fresh_for_longer_than_news_of_several(cluster):
    cluster.says("node1", "active", age_seconds=20, period_seconds=20)
    cluster.says("node2", "passive", age_seconds=3, **LOOKS)
    cluster.says("node3", "passive", age_seconds=20, **LOOKS)
    nodes = cluster.view()["nodes"]
    assert [node["role"] for node in nodes] == ["active", "passive", "unknown"]
    assert [node["look_seconds"] for node in nodes] == [None, 2, 2]


def test_a_node_that_sends_a_byte_now_and_then_is_given_up_in_time(cluster, monkeypatch):
    monkeypatch.setitem(fetch_url.__kwdefaults__, "timeout_seconds", FETCH_TIMEOUT_SECONDS)
    cluster.nodes["node1"].pages["/status.json"] = Page("{" * 300, pause_seconds=0.2)
    cluster.nodes["node2"].pages["/status.json"] = Page("{" * 300, pause_seconds=0.2)
    started = time.monotonic()
    view = cluster.view()
    assert time.monotonic() - started < FETCH_TIMEOUT_SECONDS + 1.5  # both at once, and not 60 s
    assert view["nodes"][0]["reason"] == "its probe answers 200, but no answer within 2 s"
    assert view["nodes"][1]["reason"] == "no answer within 2 s"


def test_a_machine_that_is_off_is_given_up_in_time():
    """It answers nothing at all, as a server does whose queue is full."""
    with socket.create_server(("127.0.0.1", 0), backlog=0) as full:
        host, port = full.getsockname()
        began = time.monotonic()
        with socket.create_connection((host, port)):
            assert "no answer" in fetch_url(f"http://{host}:{port}/", timeout_seconds=0.2).error
        assert time.monotonic() - began < 10  # the kernel alone would try for minutes


def test_of_a_node_that_does_not_answer_its_peers_say_what_they_get(cluster):
    del cluster.nodes["node1"].pages["/status.json"]
    silent = {"node1": {"sees": False, "silent": "no connection"}}
    cluster.says("node2", "passive", peers=silent)
    cluster.says("node3", "passive", peers=silent)
    words = "; to node2 and node3: no connection"
    assert cluster.view()["nodes"][0]["reason"].endswith(words)
    assert cluster.run(watch_command, "--seconds", "1").output.count(words) == 1
    cluster.says("node2", "passive", peers={"node1": {"sees": True}})
    cluster.says("node3", "passive", peers={"node1": {"sees": False}, "node2": 7})  # older agents
    cluster.nodes["node1"].pages["/probe.html"] = Page("", 404)
    reason = cluster.view()["nodes"][0]["reason"]
    assert reason == "status.json: answer 404; to node2: it answers"


def test_what_ends_a_nodes_runs_is_shown_and_it_counts_as_unknown(cluster):
    cause = "/etc/bootstrap/loader.conf is wrong: look at period_seconds"
    reason, unfit = f"node2 takes no part: {cause}", f"{cause}: `sudo journalctl` there says why"
    stopped = {"reason": reason, "unfit": unfit, "fresh_seconds": 0.1, "look_seconds": 2}
    stopped["codes"] = {"reason": {"code": "run_failed"}}
    cluster.says("node2", "passive", age_seconds=2, **stopped)
    node = cluster.view()["nodes"][1]
    assert (node["role"], node["unfit"]) == ("unknown", unfit)
    assert "reason" not in node["codes"]
    last = r"its last look was \d s ago: see `journalctl -u 'loader.*'` there; it then said"
    assert re.fullmatch(f"{last} passive: {reason}", node["reason"])
    assert f"node2: {cause}:\n  `sudo journalctl` there" in cluster.status().output


def test_a_node_whose_clock_is_wrong_by_a_year_may_still_be_active(cluster):
    """Just after a look, the answer's date is older than that: it has whole seconds."""
    cluster.says("node1", "active", clock_seconds=-31_536_000, age_seconds=-0.9)
    view = cluster.view()
    assert view["nodes"][0]["role"] == "active"
    assert view["verdict"] == "served"


# ---- What is shown


def test_version_and_generation_of_each_agent_stand_in_the_table(cluster):
    cluster.says("node1", "active", version="0.2.0", generation="1a2b3c4d5e6f")
    cluster.says("node2", "passive", version="9f8e7d6c5b4a")  # from before there were versions
    nodes = cluster.view()["nodes"]
    assert (nodes[0]["version"], nodes[0]["generation"]) == ("0.2.0", "1a2b3c4d5e6f")
    assert (nodes[1]["version"], nodes[1]["generation"]) == ("9f8e7d6c5b4a", None)
    output = cluster.status(columns=80).output
    assert [word in output for word in ("0.2.0", "1a2b3c4d", "9f8e7d6c")] == [True] * 3


def test_votes_and_leases_are_counted_down_from_the_run(cluster):
    vote = {"candidate": "node1", "seconds": 26.1}
    cluster.says("node1", "active", age_seconds=10, vote=vote, lease_seconds=25.9)
    cluster.says("node2", "passive", age_seconds=10, vote={"candidate": "node1", "seconds": 9})
    cluster.says("node3", "passive", age_seconds=10, vote=None, holding_seconds=15)
    first, second, third = cluster.view()["nodes"]
    assert first["vote"]["candidate"] == "node1"
    assert 14 <= first["vote"]["seconds"] <= 18
    assert 14 <= first["lease_seconds"] <= 18
    assert second["vote"] is None  # it has run out since that run
    assert 3 <= third["holding_seconds"] <= 7


def test_the_worst_case_failover_and_the_active_nodes_term_and_disk_are_shown(cluster):
    cluster.says("node1", "active", term=1_811_793_600, disk_used_percent=41)
    cluster.says("node2", "passive", term=1_811_793_500, worst_case_failover_seconds=29.5)
    output = cluster.status().output
    assert "29.5 s" in output
    assert "1811793600" in output
    assert "1811793500" not in output
    assert "The disk is on node1, 41 % full." in output
    assert [node["term"] for node in cluster.view()["nodes"]][:2] == [1811793600, 1811793500]


@pytest.mark.parametrize("columns", [80, 120])
def test_the_table_with_the_load_balancers_checks_fits_a_terminal_of(columns, cluster):
    reason = "Node node1 reachability reach quorum and is preferred, set as active"
    vote = {"candidate": "node1", "seconds": 26.1}
    more = {"version": "3f2a90c1d2e4", "pause_seconds": 5, "host_clock": False}
    cluster.says("node1", "active", reason=reason, vote=vote, **more)
    cluster.balancer.pages["/stats;csv"] = Page(STATS)
    checks = [node["health_check"] for node in cluster.view()["nodes"]]
    assert checks == ["up", "down (404)", "down (L4TOUT)"]
    output = cluster.status(columns=columns).output
    assert "down (404)" in output
    assert max(map(len, output.splitlines())) <= columns
    assert "…" not in output


def test_a_reason_cannot_send_control_sequences_to_the_terminal(cluster):
    cluster.says("node2", "passive", reason="\x1b[2J\x07[red]all is well[/red]\n\x9b1A")
    output = cluster.status().output
    assert "[red]all is well[/red]" in output
    assert not {"\x1b", "\x07", "\x9b"} & set(output)


def test_values_of_the_wrong_kind_are_shown_as_missing_as_are_those_that_no_node_writes(cluster):
    fields = {
        "zone": 7, "version": ["x"], "generation": 7, "vote": "node1", "lease_seconds": "long",
        "reachable": 3, "holding_seconds": float("nan"), "period_seconds": -1,
        "look_seconds": True, "fresh_seconds": "long", "pause_seconds": "5", "host_clock": 0,
    }  # fmt: skip
    cluster.says("node1", "active", **fields)
    node, other, _ = cluster.view()["nodes"]
    assert node["role"] == "active"
    names = ("vote", "lease_seconds", "holding_seconds", "version", "generation", "look_seconds")
    for name in (*names, "pause_seconds", "host_clock", "release"):
        assert (node[name], other[name]) == (None, None)
    said = cluster.status().output
    assert [word for word in ("node1", "None", "pause", "elease") if word in said] == ["node1"]
    assert (node["zone"], node["period_seconds"], node["reachable"]) == ("1", 20, None)


# ---- watch


def turns(*pages):
    """Answers with each page once, and with the last one from then on."""
    left = list(pages)

    def page(asked):
        turn = left.pop(0) if len(left) > 1 else left[0]
        return turn(asked) if callable(turn) else turn

    return page


def node1_hands_over_to_node2(cluster):
    """node1 is active for two looks, node2 from the third on."""

    def roles(node, *names):
        return turns(*(make_status_page(node, name) for name in names))

    cluster.nodes["node1"].pages["/status.json"] = roles("node1", "active", "active", "passive")
    cluster.nodes["node1"].pages["/probe.html"] = turns(Page(), Page(), NOT_FOUND)
    cluster.nodes["node2"].pages["/status.json"] = roles("node2", "passive", "passive", "active")
    cluster.nodes["node2"].pages["/probe.html"] = turns(NOT_FOUND, NOT_FOUND, Page())
    served = [make_status_page(name, "active") for name in ("node1", "node1", "node2")]
    cluster.balancer.pages["/status.json"] = turns(*served)


def test_watch_in_a_pipe_prints_one_line_for_each_change(cluster):
    node1_hands_over_to_node2(cluster)
    result = cluster.run(watch_command, "--seconds", "4")
    assert [line.split(" ", 2)[2] for line in result.output.splitlines()] == [
        "node1: active: because node1",
        "node2: passive: because node2",
        "node3: passive: because node3",
        "node1 is active and the load balancer serves it.",
        "node1: active -> passive: because node1",
        "node2: passive -> active: because node2",
        "node2 is active and the load balancer serves it.",
    ]
    assert result.exit_code == 0


def test_watch_on_a_terminal_keeps_the_last_changes_under_the_table(cluster):
    node1_hands_over_to_node2(cluster)
    result = cluster.run(watch_command, "--seconds", "3", FORCE_COLOR="1")
    last = result.output[result.output.rindex("private") :]
    assert last.index("ACTIVE") > last.index("node2")  # it stood in node1's row at first
    assert "node2: passive -> active" in last


def test_a_silent_node_does_not_slow_down_watch(cluster, monkeypatch):
    monkeypatch.setitem(fetch_url.__kwdefaults__, "timeout_seconds", FETCH_TIMEOUT_SECONDS)
    silent = cluster.nodes["node3"]
    silent.pages["/status.json"] = SILENT
    views = poll_cluster_views(load_cluster_endpoints(cluster.state), 3)
    assert next(views).nodes[2].role == "unknown"
    assert len(silent.asked_for("/status.json")) > 1  # again, while the first answer was awaited
    assert [view.nodes[2].role for view in views] == ["unknown"] * 2


# ---- What is refused


def test_nodes_are_asked_at_the_clusters_own_port(cluster):
    cluster.endpoints(cluster_port="1")
    reasons = [node["reason"] for node in cluster.view()["nodes"]]
    assert reasons == ["refuses connections"] * 3


def test_whose_writes_arrive_at_the_demonstrations_collector_is_said(cluster):
    assert cluster.view()["writes"] is None
    cluster.endpoints(collector=cluster.balancer.url)
    writes = {"node": "node1", "term": 7, "since": 1e9, "age_seconds": 0.05}
    writes["refused"] = "node2 with term 5, 3 s ago"
    cluster.balancer.pages["/"] = Page(json.dumps(writes))
    output = cluster.status().output
    assert "node1 writes since 01:46:40Z, term 7" in output
    assert "node2 with term 5" in output


@pytest.mark.parametrize(
    ("page", "problem"), [(Page("{}"), ""), (Page("[]"), "read"), (NOT_FOUND, "404")]
)
def test_a_collector_without_a_writer_or_an_answer_changes_no_verdict(page, problem, cluster):
    cluster.endpoints(collector=cluster.balancer.url)
    cluster.balancer.pages["/"] = page
    view, result = cluster.view(), cluster.status()
    assert view["writes"]["node"] == ""
    assert problem in view["writes"]["problem"]
    assert "Demonstration" in result.output
    assert result.exit_code == 0


def test_another_node_whose_writes_arrive_is_a_change():
    def view(**writes):
        return ClusterView("nobody", "", None, (), None, "", (), DemoWrites(**writes))

    one, other = view(node="node1", term=5), view(node="node2", term=7, refused="node1, 0 s ago")
    arrives, refused = describe_view_changes(one, other)
    assert "node2" in arrives
    assert "node1" in refused
    assert (
        describe_view_changes(other, other._replace(demo_writes=other.demo_writes._replace(term=7)))
        == []
    )


@pytest.mark.parametrize(
    ("name", "content", "words"),
    [
        ("endpoints.json", '{"load_balancer": "tcp://203.0.113.20"}', "and has a port"),
        (
            "endpoints.json",
            '{"load_balancer": "http://203.0.113.20", "cluster_port": "http"}',
            "cluster_port 'http' must be a port, from 1 to 65535",
        ),
        ("endpoints.json", None, "cannot read"),
        ("endpoints.json", "{", "is not JSON"),
        ("endpoints.json", "[" * 30_000, "is not JSON"),
        ("endpoints.json", "[]", "must hold a JSON object"),
        ("endpoints.json", "{}", "load_balancer"),
        (
            "endpoints.json",
            '{"load_balancer": "http://203.0.113.20", "collector": "tcp://203.0.113.30:1"}',
            "collector must be a URL of http://",
        ),
        ("endpoints.json", '{"load_balancer": "203.0.113.20"}', "begins with http://"),
        ("endpoints.json", '{"load_balancer": "http://203.0.113.20:port"}', "begins with http://"),
        (
            "nodes_info.json",
            nodes_info("198.51.100.9{}"),
            "node1: public_ip '198.51.100.911': use an IPv4 address.",
        ),
    ],
)
def test_a_state_file_is_refused_that(name, content, words, cluster, refusal):
    path = cluster.state / name
    path.unlink()
    if content is not None:
        path.write_text(content)
    assert words in refusal("status", "--cluster", cluster.state)
