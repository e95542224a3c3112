"""Test that `status` names the next step for each bad state of a cluster."""

import json
import re
import time

import pytest

from agent.service.diagnostics import describe_manual_stop
from agent.util.clocks import format_utc
from agent.util.json_codec import to_json
from deploy.cli import status as status_cli
from deploy.cluster.settings import Settings
from deploy.display.status import HUNG_SERVICE_TIP
from deploy.release.edit import build_first_release
from deploy.release.signing import format_allowed_signers
from deploy.status import cluster_view
from deploy.status.fetch import FetchResult, fetch_url
from deploy.status.hints import HINT_BY_CODE, find_hint
from deploy.util.checkout import CHECKOUT_DIR
from tests.deploy.support import fake_nodes, releases
from tests.deploy.support.status_scenarios import cut_all_off, forward_tcp
from tests.support.http_server import Page
from tests.support.messages import assert_names, names

cluster = fake_nodes.cluster


def read_status(cluster):
    """Return the output of `status` as one line."""
    return " ".join(cluster.run_status().output.split())


def list_next_steps(cluster):
    """Return the items in the list of what to do, each as one line."""
    _, *steps = cluster.run_status().output.split("\n- ")
    return [" ".join(step.split()) for step in steps]


@pytest.fixture
def lab(cluster, monkeypatch):
    """Return fake nodes that the command takes for the local lab."""
    monkeypatch.setattr(status_cli, "LAB_STATE_DIR", cluster.state)
    return cluster


@pytest.fixture
def node3_down(cluster, monkeypatch):
    """Make every request to node3 time out, without the wait."""

    def fetch(url):
        if url.startswith(cluster.nodes["node3"].url):
            return FetchResult(error="no response within 2 s")
        return fetch_url(url)

    monkeypatch.setattr(cluster_view, "fetch_url", fetch)


def serve_release(cluster, **fields):
    signers = format_allowed_signers([releases.OWN_KEY])
    release = build_first_release(Settings(), releases.NODES, b"agent", signers, cluster="lab")
    body = json.dumps(to_json(release._replace(**fields)))
    cluster.balancer.pages["/bootstrap/release.json"] = Page(body)
    cluster.set_endpoints(web_site=cluster.balancer.url)


def wait_for_updates(cluster):
    codes = {"updates": {"code": "updates_wait"}}
    cluster.set_status("node2", "passive", updates="some text", codes=codes)


def test_healthy_cluster_gets_no_advice(cluster):
    assert list_next_steps(cluster) == []


@pytest.mark.parametrize(
    ("cause", "command"),
    [
        ({"code": "drained"}, "undrain node2"),
        ({"code": "resting"}, "switchover --to node2"),
        ({"code": "late_start"}, "switchover --to node2"),
        ({"code": "stopped_by_hand", "unit": "a.service"}, "switchover --to node2"),
        (
            {"code": "unit_not_enabled", "unit": "a.service"},
            "shell node2 -- systemctl enable a.service",
        ),
        ({"code": "pages_unserved"}, "check node2"),
        ({"code": "leaving"}, "shell node2 -- systemctl start loader.timer"),
        ({"code": "not_set_up"}, "shell node2 -- journalctl -u setup.service"),
        (
            {"code": "not_set_up", "cause": {"code": "setup_failed"}},
            "shell node2 -- cat /etc/bootstrap/setup.said",
        ),
    ],
)
def test_node_that_avoids_active_role_gets_command_for_its_reason(cluster, cause, command):
    codes = {"reason": {"code": "leaves_role", "cause": cause}}
    cluster.set_status("node2", "passive", codes=codes)
    assert f"\n  `active-passive {command}`" in cluster.run_status().output


def test_stopped_service_gets_start_command_and_no_firewall_advice(cluster):
    cause = {"code": "service_ended", "unit": "shop.service"}
    codes = {
        "outage": {"code": "unserved", "node": "node1", "cause": cause},
        "reason": {"code": "active", "cause": cause},
    }
    cluster.set_status("node1", "active", outage="some text", codes=codes)
    cluster.set_endpoints(load_balancer_stats=None)
    cluster.balancer.pages.clear()
    output = read_status(cluster)
    assert output.count("`active-passive shell node1 -- systemctl start shop.service`") == 1
    assert "168.63.129.16" not in output  # A firewall may drop probes from this address.


@pytest.mark.parametrize("is_old_agent", [False, True])
def test_manually_stopped_service_gets_one_start_command_and_no_log_advice(cluster, is_old_agent):
    cause = {"code": "service_ended", "unit": "shop.service"}
    codes = {
        "outage": {"code": "unserved", "node": "node1", "cause": cause},
        "reason": {"code": "active", "cause": cause},
    }
    warning = describe_manual_stop(["mail.service", "shop.service"])
    fields = {"warning": str(warning)} if is_old_agent else {"warnings": [to_json(warning)]}
    cluster.set_status("node1", "active", outage="some text", codes=codes, **fields)
    output = read_status(cluster)
    assert "`sudo systemctl start mail.service shop.service`" in output
    assert output.count("systemctl start") == 1
    assert "journalctl" not in output


def test_each_warning_is_shown_whole_with_its_remedy(cluster):
    warnings = [
        {"code": "unit_failed", "message": f"{name} {'failed ' * 60}", "remedy": f"repair {name}"}
        for name in ("mail.service", "shop.service")
    ]
    cluster.set_status("node2", "passive", warning="both as one text", warnings=warnings)
    output = read_status(cluster)
    assert "repair mail.service" in output
    assert "repair shop.service" in output
    assert "both as one text" not in output
    assert len(cluster.fetch_view()["nodes"][1]["warnings"]) == 2


def test_summary_promises_no_failover_time_if_no_node_could_take_over(cluster):
    cluster.set_status("node1", "active", worst_case_failover_seconds=12.8)
    assert "12.8 s" in read_status(cluster)
    cluster.set_status("node1", "active", worst_case_failover_seconds=12.8, no_failover="At risk")
    assert "12.8 s" not in read_status(cluster)
    assert "At risk." in read_status(cluster)
    assert cluster.run_status().exit_code == 0


def test_every_hint_is_for_a_documented_code_and_uses_its_documented_fields():
    manual = (CHECKOUT_DIR / "docs/monitoring.md").read_text().partition("## Reason codes")[2]
    rows = dict(re.findall(r"^\| `(\w+)` \|([^|]*)\|", manual, re.MULTILINE))
    for code in HINT_BY_CODE:
        fields = dict.fromkeys(set(re.findall(r"\w+", rows[code])) - {"cause"}, "x")
        assert find_hint({"code": code, **fields}, "node2"), code


@pytest.mark.usefixtures("node3_down")
def test_node_that_is_down_gets_command_to_start_it(lab):
    output = read_status(lab)
    assert "`active-passive lab on node3`" in output
    assert "`active-passive patch" not in output


def test_node_that_refuses_connections_gets_advice_on_apache(lab, monkeypatch):
    def fetch(url):
        if url.startswith(lab.nodes["node3"].url):
            return FetchResult(error="connection refused", is_refused=True)
        return fetch_url(url)

    monkeypatch.setattr(cluster_view, "fetch_url", fetch)
    lab.set_status("node1", "active", peers={"node3": {"sees": False, "error": "refused"}})
    output = read_status(lab)
    assert_names(lab.fetch_view()["nodes"][2]["reason"], "node1", "node3")
    assert "`active-passive shell node3 -- systemctl status 'apache2*'`" in output
    assert "lab on" not in output


@pytest.mark.usefixtures("node3_down")
def test_node_that_only_its_peers_reach_is_not_taken_for_powered_off(lab):
    lab.set_status("node1", "active", peers={"node3": {"sees": True}})
    wait_for_updates(lab)
    output = read_status(lab)
    (step,) = list_next_steps(lab)
    assert_names(step, "node3")
    assert "`" not in step  # No command repairs the network of this computer.
    assert "lab on" not in output
    assert "--without" not in output


def test_failover_in_progress_needs_no_repair(cluster):
    cluster.set_status("node1", "passive", codes={"reason": {"code": "waits_for_votes"}})
    (step,) = list_next_steps(cluster)
    assert_names(step, "`active-passive watch`")


def test_failed_updates_get_command_to_repeat_them(cluster):
    codes = {"updates": {"code": "updates_failed"}}
    cluster.set_status("node2", "passive", updates="some text", codes=codes)
    (step,) = list_next_steps(cluster)
    assert_names(step, "node2", "`active-passive patch`")


def test_stopped_agent_gets_command_to_start_it(cluster):
    cluster.set_status("node2", "passive", age_seconds=300)
    assert " -- systemctl start loader.timer`" in read_status(cluster)


def test_network_partition_is_named_once_per_pair_of_nodes(cluster):
    cut_all_off(cluster)
    (step,) = list_next_steps(cluster)
    nodes = re.findall(r"node\d", step)
    assert nodes == ["node1", "node2", "node1", "node3", "node2", "node3"]
    assert_names(step, "`active-passive check`")


@pytest.mark.usefixtures("node3_down")
def test_updates_that_wait_for_a_node_name_how_to_start_or_skip_it(lab):
    wait_for_updates(lab)
    output = read_status(lab)
    assert "`active-passive lab on node3`" in output
    assert "`active-passive patch --without node3`" in output


@pytest.mark.usefixtures("node3_down")
def test_updates_that_wait_for_the_last_node_name_how_to_start_or_skip_it(lab):
    """The other nodes have finished, so their status says nothing about updates."""
    requested_at = int(time.time()) - 60
    serve_release(lab, patch_requested_at=requested_at)
    output = read_status(lab)
    assert_names(output, format_utc(requested_at))
    assert "`active-passive lab on node3`" in output
    assert "`active-passive patch off`" in output


@pytest.mark.usefixtures("node3_down")
def test_updates_do_not_wait_for_a_skipped_node(cluster):
    wait_for_updates(cluster)
    serve_release(cluster, patch_requested_at=int(time.time()) - 60, patch_skipped_node="node3")
    assert "`active-passive patch" not in read_status(cluster)


@pytest.mark.parametrize(("age_seconds", "is_dry_run"), [(86_400, False), (60, True)])
@pytest.mark.usefixtures("node3_down")
def test_old_updates_and_dry_runs_wait_for_no_node(cluster, age_seconds, is_dry_run):
    requested_at = int(time.time()) - age_seconds
    serve_release(cluster, patch_requested_at=requested_at, patch_list_only=is_dry_run)
    assert "`active-passive patch" not in read_status(cluster)


@pytest.mark.parametrize(
    "body", ["<html>", "[]", '{"generation": "x"}', "[" * 60_000], ids=range(4)
)
@pytest.mark.usefixtures("node3_down")
def test_invalid_release_on_web_site_does_not_affect_status(cluster, body):
    serve_release(cluster)
    cluster.balancer.pages["/bootstrap/release.json"] = Page(body)
    assert cluster.run_status().exit_code == 0


@pytest.mark.wording
def test_tip_on_checking_responses_quotes_heading_of_manual():
    heading, page = re.search(r'"(.+?)".* (docs/\S+\.md)', HUNG_SERVICE_TIP).groups()
    assert f"# {heading}\n" in (CHECKOUT_DIR / page).read_text()


def test_tip_on_checking_responses_never_precedes_a_problem(cluster):
    assert HUNG_SERVICE_TIP not in read_status(cluster)  # An HTTP response is checked.
    forward_tcp(cluster)
    cluster.set_status("node2", "passive", warning="some warning")
    output = read_status(cluster)
    assert output.index("some warning") < output.index(HUNG_SERVICE_TIP)
    cluster.set_status("node2", "passive", codes={"reason": {"code": "leaving"}})
    output = read_status(cluster)
    assert list_next_steps(cluster)
    assert HUNG_SERVICE_TIP not in output


FAILED_MONITOR = {"code": "service_failed", "unit": "monitor.service"}


@pytest.mark.parametrize(
    ("name", "role", "key", "reason"),
    [
        ("node2", "passive", "unfit", FAILED_MONITOR),
        ("node1", "active", "outage", {"code": "unserved", "cause": FAILED_MONITOR}),
    ],
)
def test_hint_for_failed_service_leads_to_all_failed_units(cluster, name, role, key, reason):
    """The reason code names only the first failed unit."""
    cluster.set_status(name, role, codes={key: reason}, **{key: "some text"})
    output = read_status(cluster)
    assert f"`active-passive shell {name} -- systemctl --failed`" in output
    assert output.index("systemctl --failed") < output.index("journalctl -u monitor.service")


def test_outage_replaces_failover_time_in_summary(cluster):
    cluster.set_status("node2", "passive", worst_case_failover_seconds=12.8)
    assert names(read_status(cluster), 12.8)
    outage = "node1 is active, but the service was stopped"
    cluster.set_status("node1", "active", outage=outage)
    assert cluster.fetch_view()["verdict"] == "unserved"
    output = read_status(cluster)
    assert outage in output
    assert not names(output, 12.8)


def test_failed_application_version_in_lab_suggests_lab_up(lab):
    codes = {"application_due": {"code": "application_failed", "node": "node2", "version": "v2"}}
    lab.set_status("node1", "active", application_due="v2 failed on node2", codes=codes)
    output = read_status(lab)
    assert "`active-passive lab up --config cluster.toml`" in output
    assert "active-passive publish" not in output


def test_failed_application_version_is_reported_once(cluster):
    """Agents of different versions word the same failure differently."""
    codes = {"application_due": {"code": "application_failed", "node": "node2", "version": "v2"}}
    for name in fake_nodes.NODES:
        role = "active" if name == "node1" else "passive"
        cluster.set_status(name, role, application_due=f"v2 failed on node2 ({name})", codes=codes)
    output = read_status(cluster)
    assert output.count("v2 failed on node2") == 1
    assert output.count("`active-passive publish --config cluster.toml`") == 1
