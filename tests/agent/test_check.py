"""`loader.py check`: what is wrong on a node is said before it takes effect."""

import os
from pathlib import Path
from types import SimpleNamespace

import pytest

from tests.agent.support import loader
from tests.agent.support.fake_systemd import write_program
from tests.support.http_server import Page


@pytest.fixture
def node(world):
    """Has looked, and its Apache takes its configuration."""
    apache_says(world, 0)
    world.run()
    return world


def apache_says(world, code):
    script = f'[ "$APACHE_CONFDIR $*" = "/etc/apache2 configtest" ]; exit {code}'
    write_program(world.programs / "apache2ctl", script)


def test_a_wrong_setting_is_told_before_a_run_reads_it_and_the_role_stays(node):
    node.settings(health_seconds="soon")
    ran = node.run("check")
    assert (ran.code, node.active) == (2, True)
    assert ran.errors.endswith("loader.conf: health_seconds = soon: use a number from 1 to 60.\n")


def test_a_node_whose_timer_was_stopped_or_with_another_key_is_not_called_well(node):
    for peer in node.peers:
        node.leads(peer, acked_ms={})
    assert "its agent has not looked lately: `journalctl" in node.run("check").errors
    (node.paths.config_dir / "cluster.key").write_text("ab" * 32)
    ran = node.run("check")
    assert ran.code == 2
    why = "its marker is not signed with the cluster's key"
    assert f"it sees no majority: node2: {why}; node3: {why}" in ran.errors


def fill_disks():
    os.statvfs = lambda _: SimpleNamespace(f_bavail=0, f_blocks=100)


ANALYZED = """
echo writer.service: Command /opt/write is not executable: No such file or directory
echo "/etc/systemd/system/loader.service:33: Unknown key 'RestartMode', ignoring."
exit 1
"""


COMPOSED = """Id=shop.service
WorkingDirectory=/opt/shop
ExecStart={ path=/usr/bin/docker ; argv[]=/usr/bin/docker compose up --detach ; }"""
RUN = """Id=shop.service
ExecStartPost={ path=/usr/bin/docker ; argv[]=/usr/bin/docker run --restart POLICY shop ; }"""


@pytest.mark.parametrize("unit", [COMPOSED, RUN], ids=["compose", "run"])
@pytest.mark.parametrize(("policy", "code"), [("always", 2), ("unless-stopped", 2), ("no", 0)])
def test_a_container_that_docker_itself_starts_after_a_crash_is_told(node, unit, policy, code):
    node.joins("shop.service")
    (node.programs / "systemctl").write_text(
        f"#!/bin/sh\ncat << 'END'\nId=db.service\n\n{unit.replace('POLICY', policy)}\nEND\n"
    )
    (node.programs / "systemctl").chmod(0o755)
    folder = Path(node.paths.root, "opt/shop")
    folder.mkdir(parents=True)
    (folder / "docker-compose.yml").write_text(f'services:\n  shop:\n    restart: "{policy}"\n')
    ran = node.run("check")
    assert ran.code == code
    told = "Docker itself starts the container of shop.service, also without the role"
    assert (told in ran.errors) == bool(code)


def test_a_node_that_is_well_is_told_so_and_one_with_a_change_that_will_be_undone_is_not(node):
    node.goes_by(node.release())
    node.has_all_files()
    before = node.listing()
    ran = node.run("check")
    assert (ran.code, ran.errors, node.listing()) == (0, "", before)
    assert ran.journal.startswith(loader.SELF_CHECK_PASSED_MESSAGE)  # the agent's own, too
    assert ran.journal.endswith("node1 has the votes of a majority. Nothing is wrong here.")
    node.paths.agent_unit.write_text("[Service]\n")
    ran = node.run("check")
    assert ran.code == 2
    assert ran.errors.endswith(f"will be replaced: {node.paths.agent_unit}\n")


def test_a_packaged_unit_that_stops_with_the_role_and_does_not_start_with_it_is_told(node):
    """After `systemctl edit`, and with its own target, which starts it on every node."""
    edited = node.paths.agent_unit.parent / "billing.service.d/override.conf"
    edited.parent.mkdir(parents=True)
    edited.write_text("[Unit]\nPartOf=active.target\n")
    ran = node.run("check")
    assert ran.code == 2
    assert ran.errors.endswith("run `systemctl add-wants active.target billing.service`\n")
    node.joins("billing.service")
    assert "billing" not in node.run("check").errors


def test_what_runs_on_the_active_node_alone_without_a_link_is_told(node):
    node.paths.managed_units.write_text("shop.service\nworker.service shop.service\n")
    told = "worker.service runs on the active node alone, because of shop.service."
    assert told in node.run("check").journal.splitlines()


def test_the_cluster_s_web_server_is_told_to_run_on_all_nodes_if_it_has_joined(node):
    drop_in = node.paths.agent_unit.parent / "apache2.service.d/bootstrap.conf"
    drop_in.parent.mkdir()
    drop_in.write_text("[Unit]\n")
    (drop_in.parent / "override.conf").write_text("[Unit]\nPartOf=active.target\n")
    node.joins("apache2.service", "active")
    node.systemd.properties["apache2.service"] = {
        **{"DropInPaths": str(drop_in), "WantedBy": "active.target"}
    }
    ran = node.run("check")
    why = "apache2.service serves the cluster, too: it runs on all nodes"
    assert (ran.code, ran.errors) == (2, f"loader.py: {why}\n")


def test_all_that_is_wrong_is_told_at_once(node):
    write_program(node.paths.config_dir / "health.d/disk", "echo hunter2\nexit 3")
    node.joins("writer.service", "failed")
    apache_says(node, 1)
    node.own_apache(Page())
    write_program(node.programs / "systemd-analyze", ANALYZED)
    for peer in node.peers:
        node.says(peer, Page("", 403))
    before = node.listing()
    ran = node.run("check", first=[fill_disks])
    assert (ran.code, node.listing()) == (2, before)
    lines = ran.errors.splitlines()
    for wrong, line in zip(
        (
            "it sees no majority: node2: status 403; node3: status 403",
            "its service failed: writer.service",
            "its health check disk failed (exit code 3)",
            "Apache would serve probe.html after its lease",
            "writer.service: Command /opt/write is not executable",
            "its Apache would not start anew: `sudo APACHE_CONFDIR=/etc/apache2 apache2ctl",
            f"the disk at {node.paths.document_root} is full",
        ),
        lines,
        strict=True,
    ):
        assert line.startswith(f"loader.py: {wrong}")
    assert "hunter2" not in ran.errors + ran.journal
