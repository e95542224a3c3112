"""Faults beside the election on booted nodes. tests/agent has the same cases for one node."""

import json
import time

import pytest

from deploy.lab import LAB_STATE_DIR, WEB_SITE_IP
from deploy.lab.demo import DEMO_UNIT_NAME
from deploy.release.edit import set_webhook
from deploy.state_dir import StateDir
from tests.agent.support.agent_source import insert_after_definition
from tests.lab.support.cluster import (
    compute_build_id,
    publish_agent,
    publish_release_change,
    run_cli,
)
from tests.lab.support.marks import make_lab_spec, parametrize_lab
from tests.lab.support.upgrades import AGENT, UPGRADE_TIMEOUT_SECONDS, count_rollbacks
from tests.lab.test_upgrade import all_nodes_run

pytestmark = [pytest.mark.lab, pytest.mark.long]

with_service = parametrize_lab(make_lab_spec(6, demo=True), "3 nodes with a service, 6 s period")


@with_service
def test_agent_with_broken_side_task_is_rolled_back_on_first_node(cluster):
    key_file = StateDir(LAB_STATE_DIR).key_file
    url = f"http://{WEB_SITE_IP}/hook"
    publish_release_change(lambda release: set_webhook(release, url, key_file))
    started_at = time.time()
    for name in ("build_status_page", "update_notification_state", "fetch_new_release"):
        code = f"def {name}(*_, **__):\n    raise KeyError"
        faulty = insert_after_definition(AGENT.decode(), name, code).encode()
        publish_agent(faulty)
        cluster.wait_for(
            f"the rollback of a broken {name}",
            lambda agent=faulty: count_rollbacks(cluster, "node3", agent),
            UPGRADE_TIMEOUT_SECONDS,
        )
        assert cluster.find_nodes_running(compute_build_id(AGENT)) >= {"node1", "node2"}
    publish_agent(AGENT)
    cluster.wait_for("as before", lambda: all_nodes_run(cluster, AGENT), UPGRADE_TIMEOUT_SECONDS)
    assert cluster.list_role_holders(started_at) == ["node1"]
    assert len({write.term for write in cluster.read_writes(started_at)}) == 1
    cluster.assert_served(started_at)


LISTEN = "/usr/bin/python3 -m http.server {} --directory /var/empty"
WEB_UNIT = f"""[Unit]
PartOf=active.target
[Service]
DynamicUser=yes
ExecStart={LISTEN.format(8443)}
[Install]
WantedBy=active.target
"""


@with_service
def test_program_on_service_port_keeps_passive_nodes_out_of_planned_moves(cluster):
    for name in ("node3", "node2", "node1"):
        (cluster.get_root(name) / "etc/systemd/system/web.service").write_text(WEB_UNIT)
        cluster.shell(name, "systemctl", "enable", "web.service")
        # This stands for a proxy that the operator runs on all nodes.
        cluster.shell(name, "systemd-run", "--unit=proxy", *LISTEN.format(8080).split())
    cluster.shell("node1", "systemctl", "start", "web.service")
    ports_file = cluster.get_root("node1") / "var/www/bootstrap/node2.html"
    cluster.wait_for("advertised", lambda: '"ports": "8443/tcp"' in ports_file.read_text())
    run_cli("status")
    assert not cluster.fetch_status("node1").get("no_failover")
    for name in ("node2", "node3"):
        assert cluster.list_warning_codes(name) == []
        cluster.shell(name, "systemd-run", "--unit=stray", *LISTEN.format(8443).split())
    cluster.wait_for(
        "two warnings",
        lambda: all(cluster.fetch_status(name).get("unfit") for name in ("node2", "node3")),
    )
    cluster.wait_for("at risk", lambda: cluster.fetch_status("node1").get("no_failover"))
    print(run_cli("status"))
    nodes = json.loads(run_cli("status", "--json"))["nodes"]
    assert nodes[0]["no_failover"]
    assert [warning["code"] for warning in nodes[1]["warnings"]] == ["port_in_use"]

    started_at = time.time()
    print(run_cli("switchover", "--to", "node2", code=1))
    assert cluster.list_role_holders(started_at) == ["node1"]
    cluster.shell("node2", "systemctl", "stop", "stray")
    cluster.wait_until_settled("node2")
    assert cluster.shell("node2", "systemctl", "is-active", "web", DEMO_UNIT_NAME).split() == [
        "active",
        "active",
    ]
    run_cli("switchover", "off")
    cluster.shell("node3", "systemctl", "stop", "stray")
    for name in cluster.nodes:
        cluster.shell(name, "systemctl", "disable", "web.service")
        cluster.shell(name, "systemctl", "stop", "proxy")
